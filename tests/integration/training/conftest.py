from healthy_ranks import long_patience_and_seed  # noqa: F401 - an automatic fixture
