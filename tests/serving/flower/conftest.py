"""Disable Flower's telemetry and update check, here and in subprocesses."""

import os

# Flower reads the first variable on import, so a fixture would be too late.
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "1"
