#!/bin/bash
# Usage: sbatch [--nodes=N] [--gpus-per-node=G] train.sbatch [launcher flags] train.py [arguments]
#SBATCH --job-name=papilio
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=URG@300
set -eu

# Five minutes before the time limit, the job saves and returns to the queue. SIGURG announces that,
# because the other processes of the job ignore it. The nodes report it in a file, because srun
# exits with 1 whatever they return if a rank has ever run out of memory.
export OUT_OF_TIME=$PWD/.papilio-out-of-time-${SLURM_JOB_ID:-$$}
rm -f "$OUT_OF_TIME"

# srun passes the environment to all nodes.
PAPILIO_SECRET=$(python -c 'import secrets; print(secrets.token_hex(32))')
export PAPILIO_SECRET

# The launcher restarts failed ranks, and this loop restarts a launcher that was killed. SLURM may
# signal only this shell, which therefore passes the signals on.
run_node() {
  local launcher= stopping= interrupted= expiring= status
  trap 'stopping=1 interrupted=1; kill -TERM $launcher' TERM INT
  trap 'expiring=1 stopping=1 interrupted=1; kill -TERM $launcher' URG
  trap 'interrupted=1; kill -USR1 $launcher' USR1
  trap 'interrupted=1; kill -USR2 $launcher' USR2
  for _ in 1 2 3; do
    papilio run --nproc-per-node "${NPROC_PER_NODE:-gpu}" --max-restarts 3 --grace 270 \
      --spare-nodes "${SPARE_NODES:-0}" "$@" &
    launcher=$! interrupted=1
    while [ -n "$interrupted" ]; do  # a signal ends `wait` early
      interrupted=
      wait "$launcher"
      status=$?
    done
    [ "$status" -eq 137 ] && [ -z "$stopping" ] || break
  done
  [ -n "$expiring" ] && [ "$status" -ne 0 ] && touch "$OUT_OF_TIME"
  return "$status"
}
export -f run_node

trap : TERM  # the job ends with this shell, so it waits for the save
status=0
# These flags keep the other nodes running when a node or its task fails.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --export=ALL bash -c 'run_node "$@"' bash "$@" ||
  status=$?
if rm "$OUT_OF_TIME" 2>/dev/null && [ "${SLURM_RESTART_COUNT:-0}" -lt "${REQUEUES:-20}" ]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
