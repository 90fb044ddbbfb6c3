# Runs Ray and rayqueue on machines that you already have, using Ray's "local" provider.
# Set the IP addresses and the SSH user below. Then run these commands in the repository:
#
#   make wheel
#   ray up cluster.yaml
#   ray exec cluster.yaml 'rayqueue start --data-dir ~/rayqueue-data'
#
# The last command starts one broker on every node, and prints the cluster's address and token.
# `ray down cluster.yaml` stops Ray. The data remains in ~/rayqueue-data on each node.
#
# Ray 2.61 and later require a Ray authentication token on every node. `ray up` creates one in ~/.ray/auth_token if
# you have none, and copies it to the nodes. The nodes install the latest Ray, so run `ray up` with Ray 2.61 or later.
#
# See docs/deployment.md for details.

cluster_name: rayqueue

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12]

auth:
  ssh_user: ray
  # ssh_private_key: ~/.ssh/id_ed25519

min_workers: 2
max_workers: 2

# rayqueue must be installed on every node, so the wheel is copied to each of them.
file_mounts:
  "~/rayqueue-dist": "dist"

setup_commands:
  # The data directory has the same path on every node. To use a dedicated disk, make it a symbolic link.
  - mkdir -p ~/rayqueue-data
  - python3 -m venv ~/rayqueue-venv
  - ~/rayqueue-venv/bin/pip install --quiet --force-reinstall --no-deps ~/rayqueue-dist/*.whl
  - ~/rayqueue-venv/bin/pip install --quiet ~/rayqueue-dist/*.whl
  - grep -q rayqueue-venv ~/.bashrc || echo 'export PATH="$HOME/rayqueue-venv/bin:$PATH"' >> ~/.bashrc

# Ray runs its workers at a low CPU priority (nice 15). RAY_worker_niceness=0 gives the brokers normal priority.
head_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --address=$RAY_HEAD_IP:6379
