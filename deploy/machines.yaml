# Runs Ray and rayqueue on your own machines: one head and three brokers, which Ray's launcher reaches by SSH.
# This file has run only on simulated machines. "Deploy on your own machines" in docs/deployment.md is its guide.
#
# Set the addresses, the user and the key below. Then run these commands in the repository:
#
#   make wheel
#   source .venv/bin/activate
#   ray up deploy/machines.yaml
#   ray exec deploy/machines.yaml 'ray job logs --follow rayqueue-boot'
#
# The launcher runs `ray stop` on each machine, which ends any other Ray of that user.
#
# The machines need Ubuntu 24.04 or Debian 12, and rsync. The data is in /var/lib/rayqueue.
#
# Stop and start: `ray down deploy/machines.yaml` stops Ray on the head, and the other machines follow about a minute
# later. The next `ray up` continues from the disks.
#
# Reboots: The head starts Ray again on a broker's machine. Run `ray up` if that machine was away for more than 15
# minutes, or if the head has rebooted.
#
# A reinstalled machine: Give it the same address and key. When `ray status` on the head shows it as uninitialized, run
# `ray up`. That restarts all of Ray and sets the machine up, and the cluster replaces the lost broker.
#
# Your own computer: The launcher keeps the machines' state in /tmp/ray. Without it, `ray exec` finds no head, and `ray
# down` stops nothing. After a reboot or on another computer, run `ray up --no-restart deploy/machines.yaml` first.
#
# Tests: They cover the first start, `ray down` and `ray up`, and a broker's machine that returns with its disk or with
# an empty one. They do not cover an absence of 15 minutes.

cluster_name: rayqueue

provider:
  type: local
  head_ip: 192.0.2.10
  # Each of these machines gets a broker, and also runs your tasks.
  worker_ips: [192.0.2.11, 192.0.2.12, 192.0.2.13]

# The user needs sudo without a password. The launcher copies the key to the head, which sets up the other machines.
auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/rayqueue

# The brokers and the clients in your tasks need rayqueue, so the sdist is copied to every node.
# Each node compiles the extension for its own platform. The extra `all` includes `ray[default]`, which the autoscaler needs.
file_mounts:
  "~/rayqueue-dist": "dist"
  "~/rayqueue-constraints.txt": "constraints.txt"
  "~/rayqueue-deploy": "deploy"

# With the constraints, a node that starts months later gets the same version of every package as the first nodes.
setup_commands:
  - sudo install -d -o "$USER" /var/lib/rayqueue
  - sudo apt-get update -qq && sudo apt-get install -qq python3-venv g++
  # uv downloads Python 3.14 unless the machine has it.
  - python3 -m venv ~/uv-venv
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/uv-venv/bin/pip install --quiet uv
  - ~/uv-venv/bin/uv run --no-project --python 3.14 python -m venv ~/rayqueue-venv
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet "$HOME/rayqueue-dist/rayqueue-0.9.0.tar.gz[all]"
  - grep -q rayqueue-venv ~/.bashrc || echo 'export PATH="$HOME/rayqueue-venv/bin:$PATH"' >> ~/.bashrc

# Ray runs its workers at a low CPU priority (nice 15). RAY_worker_niceness=0 gives the brokers normal priority.
head_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  # Version 2 of the autoscaler counts the head as one of the workers, and would leave one machine unused.
  - ulimit -n 65536; RAY_enable_autoscaler_v2=0 RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
  # The job waits for the broker nodes without blocking `ray up`. To deploy your stages too, append a command such as
  # `-- python ~/rayqueue-deploy/pipeline.py /shared/landing`.
  - ~/rayqueue-venv/bin/ray job submit --no-wait --submission-id rayqueue-boot -- bash ~/rayqueue-deploy/boot.sh
    --min-nodes 3 --node-selector rayqueue=broker --data-dir /var/lib/rayqueue -c console.port=8092

worker_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --address=$RAY_HEAD_IP:6379 --labels=rayqueue=broker
