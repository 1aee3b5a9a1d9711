"""Values of the option ``patience``, in seconds, for tests that share a busy machine."""

# This is longer than any limit of a test. No healthy rank can miss it, and a test fails if the
# ranks wait for it.
LONG_PATIENCE = 600.0

# A test that is about the timeout has to wait for it. The healthy ranks must meet it too, so it is
# as long as the test can afford.
SHORT_PATIENCE = 3.0
