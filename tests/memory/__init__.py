"""Tests of how the servers and the clients free their memory."""
