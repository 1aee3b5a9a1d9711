"""The test bed of the tests and the benchmarks: emulated hosts, forked processes and jobs."""
