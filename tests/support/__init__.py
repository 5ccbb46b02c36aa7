"""The servers, clients and faults that the Python suites share. No suite imports another."""
