"""Values of the option ``patience``, in seconds, for tests that share a busy machine."""

# This is longer than the 60 s for which a test waits for an answer. No healthy rank can miss it,
# and a test fails if the ranks wait for it. It is no longer than that, because the coordinator
# repeats an inconclusive poll only after a fifth of the patience. Mismatched calls often need such
# a second poll, so their tests use a shorter patience.
LONG_PATIENCE = 80.0

# A test that is about the timeout has to wait for it. The healthy ranks must meet it too, so it is
# as long as the test can afford.
SHORT_PATIENCE = 3.0
