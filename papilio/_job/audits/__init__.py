"""Clipping, audits and convictions, for jobs whose members do not trust each other."""
