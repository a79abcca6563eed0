"""The Python SDK of Flotilla."""
