"""Inference requests over MQTT, from devices that run no agent. Read `gateway.py` first."""
