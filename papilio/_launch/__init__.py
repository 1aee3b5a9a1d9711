"""The parts of ``papilio run``."""
