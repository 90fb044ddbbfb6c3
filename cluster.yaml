# Runs Ray and rayqueue on AWS, with three broker nodes and an autoscaling group of spot GPU workers.
# This example has not been tested on AWS. See docs/deployment.md for details.
#
# Set the region, the zone and the image IDs below. Then run these commands in the repository:
#
#   make wheel
#   ray up cluster.yaml
#   ray exec cluster.yaml 'ray status'    # Repeat until it lists three active nodes of the type "broker".
#   ray exec cluster.yaml 'rayqueue start --node-selector rayqueue=broker --data-dir /var/lib/rayqueue -c console.port=8092'
#
# The last command starts one broker on every node with the label rayqueue=broker, including nodes that join later. The
# head and the GPU workers store no data, so the autoscaler can remove idle workers.
#
# The web console and the metrics are on port 8092 of one broker node, whose address the command prints. Ray's security
# group does not open that port to the outside, so forward it through the head and open http://localhost:8092:
#
#   ssh -i ~/.ssh/ray-autoscaler_us-west-2.pem -L 8092:BROKER_IP:8092 ubuntu@$(ray get-head-ip cluster.yaml | tail -1)
#
# `ray down cluster.yaml` stops the broker instances and keeps their disks. After the next `ray up`, run the same
# `rayqueue start` command to restore the cluster with its data.
#
# Ray 2.61 and later require a Ray authentication token on every node. `ray up` creates one in ~/.ray/auth_token if
# you have none, and copies it to the nodes. The nodes install the version of Ray in constraints.txt, so run `ray up`
# with that version. `make wheel` installs it in .venv.

cluster_name: rayqueue

provider:
  type: aws
  region: us-west-2
  # To spread the replicas over zones, define one broker node type for each zone. Give each type a subnet of its zone in
  # node_config.SubnetIds, and add the zone as the label ray.io/availability-zone.
  availability_zone: us-west-2a
  # Ray stops on-demand instances instead of terminating them, and restarts them with their disks when it needs them.
  cache_stopped_nodes: true

auth:
  ssh_user: ubuntu

max_workers: 13
idle_timeout_minutes: 5
head_node_type: head

available_node_types:
  head:
    resources: {}
    max_workers: 0
    node_config:
      InstanceType: m6i.xlarge
      ImageId: ami-00000000000000000  # Ubuntu 24.04
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}

  broker:
    labels:
      rayqueue: broker
    # The nodes offer no CPUs, so that Ray runs no tasks next to the brokers. The brokers do not reserve any.
    resources: {CPU: 0}
    min_workers: 3
    max_workers: 3
    node_config:
      InstanceType: m6i.xlarge
      ImageId: ami-00000000000000000  # Ubuntu 24.04
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          # The volume outlives a terminated instance. Delete it yourself when you no longer need the data.
          Ebs: {VolumeSize: 500, VolumeType: gp3, DeleteOnTermination: false}

  gpu-spot:
    labels:
      ray.io/market-type: spot
    resources: {}
    min_workers: 0
    max_workers: 10
    node_config:
      InstanceType: g6.xlarge
      ImageId: ami-00000000000000000  # Ubuntu 24.04 with the NVIDIA driver
      InstanceMarketOptions:
        MarketType: spot
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}

# The brokers and the clients in your tasks need rayqueue, so the sdist is copied to every node.
# Each node compiles the extension for its own platform. The extra `all` includes `ray[default]`, which the autoscaler needs.
file_mounts:
  "~/rayqueue-dist": "dist"
  "~/rayqueue-constraints.txt": "constraints.txt"

# With the constraints, a node that starts months later gets the same version of every package as the first nodes.
setup_commands:
  - sudo install -d -o ubuntu -g ubuntu /var/lib/rayqueue
  - sudo apt-get update -qq && sudo apt-get install -qq python3-venv python3-dev g++
  - python3 -m venv ~/rayqueue-venv
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet --force-reinstall --no-deps ~/rayqueue-dist/*.tar.gz
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet "$(echo ~/rayqueue-dist/*.tar.gz)[all]"
  - grep -q rayqueue-venv ~/.bashrc || echo 'export PATH="$HOME/rayqueue-venv/bin:$PATH"' >> ~/.bashrc

head_setup_commands:
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet boto3  # The autoscaler uses it to start instances.

# Ray runs its workers at a low CPU priority (nice 15). RAY_worker_niceness=0 gives the brokers normal priority.
head_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --address=$RAY_HEAD_IP:6379
