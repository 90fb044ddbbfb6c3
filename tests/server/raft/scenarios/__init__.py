"""Scripted Raft scenarios. Each file lists commands together with their expected output."""
