"""The store keys by which launchers, starting ranks and running ranks recognize a job.

They are not signed, because a starting rank may not know the secret yet. They only decide whether
a rank tries to rejoin; everything that it then reads is signed.
"""

LAUNCH = "papilio/launch"  # the description of the job for which `papilio run` opened the store
JOB = "papilio/job"  # the place of the newest default group, which identifies the job
OWNER = "papilio/owner"  # decides whether a new job or a running one gets an empty store
CHANGES = "papilio/changes"  # counts the entries that mirrors have to copy
STARTS = "papilio/starts"  # counts the writes of first results, which replace earlier ones


def starting(job: str, rank: int) -> str:
    """Exists while a new process waits to take this rank. ``job`` is empty in an empty store."""
    return f"{job or JOB}/starting/{rank}"


def alive(job: str, rank: int | None = None) -> str:
    """Counts the heartbeats of one rank, or those of all members that would admit a rank."""
    return f"{job}/alive/{'members' if rank is None else rank}"


def command(job: str, rank: int) -> str:
    return f"{job}/command/{rank}"


def ended(job: str) -> str:
    return f"{job}/ended"


def generation(node: int) -> str:
    """A number that grows whenever a spare takes the place of that node."""
    return f"{LAUNCH}/generation/{node}"


def done(node: int) -> str:
    """Exists once all ranks of that node have exited with status 0."""
    return f"{LAUNCH}/done/{node}"
