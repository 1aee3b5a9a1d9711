// These tests share the reference arithmetic of the engine's tests.
#include "engine/oracle.cpp"  // NOLINT(bugprone-suspicious-include)
