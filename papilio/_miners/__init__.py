"""Miners as the clients of validators under DiLoCo; see docs/miners.md."""
