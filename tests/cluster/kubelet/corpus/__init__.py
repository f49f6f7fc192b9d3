"""The pods that run on a real kubelet and on Kijabi's agent, one module for each part of the Pod API."""

from ..case import CASES
from . import environment, lifecycle, network, probes, security, volumes

__all__ = ["CASES", "environment", "lifecycle", "network", "probes", "security", "volumes"]
