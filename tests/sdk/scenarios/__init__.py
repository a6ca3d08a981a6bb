"""Acceptance tests with the Azure service SDKs. Run them with tests/sdk/acceptance."""
