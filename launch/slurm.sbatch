#!/usr/bin/env bash
# One run on the nodes of a SLURM job, with a Ray cluster of its own. From the checkout:
#   sbatch launch/slurm.sbatch CONFIG [key=value ...]
#   sbatch launch/slurm.sbatch --resume runs/decentral-JOB
#   sbatch launch/slurm.sbatch FILE.py:FUNCTION --workers N [name=value ...]
# Before the time limit the run takes a checkpoint and stops.

# Knobs: options of sbatch, which override these.
#SBATCH --job-name=decentral
#SBATCH --nodes=2
#SBATCH --time=01:00:00
#SBATCH --signal=B:TERM@120
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --output=decentral-%j.log
# With four GPUs in each node, add --gpus-per-node=4, and after the config workers=NODES and
#   ray.gpus_per_worker=4 ray.processes_per_worker=4 ray.cpus_per_worker=4 ray.fsdp=false

# Knobs: environment variables. Storage that all nodes share holds the first two.
VENV=${VENV:-$SLURM_SUBMIT_DIR/.venv} # where decentral is installed
RUNS=${RUNS:-$SLURM_SUBMIT_DIR/runs}  # where the results go
# A new folder on each node, with a short path: Ray's sockets are in it. It is removed at the end.
RAY_TMPDIR=${RAY_TMPDIR:-/tmp/ray-$SLURM_JOB_ID}
RAY_PORT=${RAY_PORT:-6379}
# The private network of the nodes, such as 10.0.0.0/16, if they have several. Models travel through
# it unencrypted.
NETWORK=${NETWORK:-}

set -euo pipefail
# shellcheck disable=SC1091
source "$VENV/bin/activate"

export RAY_TMPDIR RAY_AUTH_MODE=token RAY_AUTH_TOKEN
RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex(32))')
# Ray itself would take the address of the default route, which may be public. The other nodes use
# the network in which they reach this one.
head=$(
    # shellcheck disable=SC2046
    python - "$NETWORK" $(hostname -I) <<'PYTHON'
import sys, ray
from ipaddress import ip_address, ip_network
network, *own = sys.argv[1:]
routed = ray.util.get_node_ip_address()
private = [a for a in own if not ip_address(a).is_global]
found = [a for a in own if ip_address(a) in ip_network(network)] if network else private
if routed not in found and len(found) != 1:
    sys.exit(f"Which address is in the private network of the nodes? This node has {', '.join(own)}."
             " Set NETWORK, for example NETWORK=10.0.0.0/16")
print(routed if routed in found else found[0])
PYTHON
)
address=$head:$RAY_PORT
[[ $head != *:* ]] || address="[$head]:$RAY_PORT" # IPv6

# `ray symmetric-run` ends with `ray stop`, which also stops the user's other jobs on a node, and
# hides a start that failed. A job step ends with its own processes. It must not bind them to one
# core, as srun does by default. $SLURM_CPUS_ON_NODE is each node's own.
# A preemption sends SIGTERM to every process of every step, but not to this script. Ray runs with
# that signal blocked, because the run needs the cluster for its last checkpoint.
block_sigterm='import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.execvp(sys.argv[1], sys.argv[1:])'
start_ray() {
    # shellcheck disable=SC2016
    srun --quiet --overlap --cpu-bind=none --ntasks-per-node=1 "${where[@]}" \
        python -c "$block_sigterm" bash -c \
        'exec ray start --block --disable-usage-stats --num-cpus="$SLURM_CPUS_ON_NODE" "$@"' \
        - "$@" >/dev/null &
}
# shellcheck disable=SC2317,SC2329 # the trap calls it
finish() {
    local status=$?
    trap '' TERM
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null || true # some have just ended
    wait
    srun --overlap --ntasks-per-node=1 rm -rf "$RAY_TMPDIR" || true # a requeued job gets no step
    # SLURM may count a job that exits during the grace time of a preemption as failed, and would
    # not requeue it. So wait until SLURM ends the job.
    if ((status != 0)) && [[ $(scontrol show job "$SLURM_JOB_ID") == *PreemptTime=[0-9]* ]]; then
        trap - TERM
        sleep infinity
    fi
}

# Other users of a node can write to the folders that Ray makes, but not enter this one. It must be
# new. Only the folder that this job has left before it was requeued is removed first.
# shellcheck disable=SC2016
srun --overlap --ntasks-per-node=1 bash -c '
    if [[ ! -L $1 && -O $1 && -O $1/$2 ]]; then rm -rf "$1"; fi
    mkdir -m 700 "$1" && touch "$1/$2"' - "${RAY_TMPDIR%/}" "job-$SLURM_JOB_ID"
trap finish EXIT

# This script runs on the first node of the job.
where=(--nodes=1 --nodelist="$SLURMD_NODENAME")
start_ray --head --node-ip-address="$head" --port="$RAY_PORT" --include-dashboard=false
timeout 300 bash -c "until ray health-check --address=$address 2>/dev/null; do sleep 1; done" ||
    { echo "Ray's head did not start within 300 s" >&2 && exit 1; }
others=$((SLURM_JOB_NUM_NODES - 1))
if ((others > 0)); then
    where=(--nodes="$others" --exclude="$SLURMD_NODENAME")
    start_ray --address="$address"
fi
timeout 300 python - "$address" "$SLURM_JOB_NUM_NODES" <<'PYTHON' ||
import sys, time, ray
ray.init(sys.argv[1], logging_level="ERROR")
while sum(node["Alive"] for node in ray.nodes()) < int(sys.argv[2]):
    time.sleep(1)
PYTHON
    { echo "Ray did not start on all nodes within 300 s" >&2 && exit 1; }

out=$RUNS/decentral-$SLURM_JOB_ID # a requeued job keeps its number
restarts=${SLURM_RESTART_COUNT:-0}
if [[ " $* " != *" --resume "* ]]; then
    if [[ $1 != *:* ]]; then
        set -- "$@" --out "$out" --auto-resume
    elif ((restarts > 0)) && [[ -e $out/checkpoint/checkpoint.json ]]; then
        set -- "$@" --resume "$out"
    else
        # Without a checkpoint, `decentral launch` starts again, and requires a new folder.
        if ((restarts > 0)) && [[ -e $out ]]; then mv "$out" "$out-attempt-$restarts"; fi
        set -- "$@" --out "$out"
    fi
fi
if [[ $1 == *:* ]]; then # a training loop of one's own
    decentral launch "$@" --address="$address" &
else
    decentral run "$@" engine=ray ray.address="$address" &
fi
run=$!
trap 'kill -TERM $run' TERM
# This step receives the SIGTERM of a preemption, and passes it to this script.
# shellcheck disable=SC2016
srun --quiet --overlap --nodes=1 --ntasks=1 bash -c \
    'trap "scancel --batch --signal=TERM $SLURM_JOB_ID" TERM; sleep infinity & wait' &
status=0
while kill -0 $run 2>/dev/null; do
    status=0
    wait $run || status=$?
done
exit $status
