"""Scenarios for the workload controllers, written from their source and from the API, field by field."""

from ..play import SCENARIOS
from . import daemon_sets, deployments, jobs, replica_sets, stateful_sets  # noqa: F401

__all__ = ["SCENARIOS"]
