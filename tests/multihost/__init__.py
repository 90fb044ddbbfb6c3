"""Tests on a Ray cluster whose nodes are separate hosts, built from Linux namespaces. They require root."""
