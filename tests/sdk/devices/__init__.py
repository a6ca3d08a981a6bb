"""Runs the example device against the emulator."""
