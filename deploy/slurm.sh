#!/usr/bin/env bash
# Runs Ray, rayqueue and your stages as a Slurm job, with one broker on each node. See docs/deployment.md for details.
# Activate an environment with rayqueue and ray[default], and submit the script from its directory:
#
#   sbatch slurm.sh /shared/rayqueue python pipeline.py /shared/landing
#
# The first argument is the data directory, and the others are the command that deploys your stages. All nodes must share
# the data directory, this directory, the environment and your home directory.
#
# Five minutes before its time limit, the job shuts rayqueue down and returns to Slurm's queue. It also does so if Ray
# ends on a node after the first five minutes. To end it cleanly and for good, run
# `scancel --batch --signal=TERM JOB_ID`.
#
# The next run can get other nodes, which is why the data directory is shared. Its file locks must exclude the other
# nodes, so Lustre needs the mount option `flock`. The replicas protect you from the loss of a node, but not from the
# loss of that file system.
#
# The tests run this script on Slurm 22.05 with three hosts on one machine, without a network file system or cgroups.
#
#SBATCH --job-name=rayqueue
#SBATCH --dependency=singleton
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail

data_dir=${1:?Pass the data directory as the first argument.}
shift

head=$SLURMD_NODENAME
head_ip=$(python -c "import ray; print(ray.util.get_node_ip_address())")
export RAY_ADDRESS=$head_ip:6379
export RAY_AUTH_MODE=token
export RAY_worker_niceness=0 # This gives the brokers a normal CPU priority.
ray get-auth-token --generate >/dev/null
ulimit -n hard

# `ray start` waits for the head, and boot.sh waits for all nodes.
ray_pids=()
for node in $(scontrol show hostnames "$SLURM_JOB_NODELIST"); do
  role=(--address="$RAY_ADDRESS")
  if [[ $node == "$head" ]]; then
    role=(--head --port=6379 --include-dashboard=false)
  fi
  srun --nodes=1 --ntasks=1 --nodelist="$node" ray start --block --labels=rayqueue=broker "${role[@]}" &
  ray_pids+=($!)
done
setsid bash boot.sh --min-nodes "$SLURM_JOB_NUM_NODES" --node-selector rayqueue=broker --data-dir "$data_dir" -- "$@" &
boot_pid=$!

ray_is_running() {
  for pid in "${ray_pids[@]}"; do
    [[ -d /proc/$pid ]] || return 1
  done
}

state=running
trap state=expiring USR1
trap state=cancelled TERM
while [[ $state == running ]] && ray_is_running; do
  sleep 1
done

# When the job ends, Slurm signals all of Ray's processes at once, so rayqueue must shut down before that.
if [[ -d /proc/$boot_pid ]]; then
  kill -- "-$boot_pid"
fi
status=0
timeout 200 rayqueue shutdown || status=$?
if [[ $state == running ]] && ((SECONDS < 300)); then
  echo "Ray has ended within five minutes of its start, so the job does not return to the queue." >&2
  exit 1
fi
if [[ $state != cancelled ]]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
