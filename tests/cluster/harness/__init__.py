"""Shared code of the cluster tests."""

import pytest

from .api import Api, ApiError, Resource
from .kubectl import Kubectl
from .pods import IMAGE, condition, container, pod
from .wait import eventually

conformance = pytest.mark.conformance
serial = pytest.mark.serial

__all__ = [
    "IMAGE",
    "Api",
    "ApiError",
    "Kubectl",
    "Resource",
    "condition",
    "conformance",
    "container",
    "eventually",
    "pod",
    "serial",
]
