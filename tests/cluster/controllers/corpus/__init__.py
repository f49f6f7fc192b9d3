"""Scenarios for the controllers, written from their source and from the API, field by field."""

from ..play import SCENARIOS
from . import (  # noqa: F401
    autoscalers,
    daemon_sets,
    deletion,
    deployments,
    jobs,
    nodes,
    quotas,
    replica_sets,
    slices,
    stateful_sets,
    volumes,
)

__all__ = ["SCENARIOS"]
