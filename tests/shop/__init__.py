"""Keeps the shop of deploy/clients running through the manual's procedures, for the tests and benches/pauses.py."""
