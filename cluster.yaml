# Runs Ray and rayqueue on AWS, with three broker nodes and an autoscaling group of spot GPU workers.
# This example has not been tested on AWS. See docs/deployment.md for details.
#
# Set the region, the zone and the image IDs below. Then run these commands in the repository:
#
#   make wheel
#   ray up cluster.yaml
#   ray exec cluster.yaml 'ray job logs --follow rayqueue-boot'
#
# Each `ray up` starts rayqueue in the background, and the last command shows the progress. Every node with the label
# rayqueue=broker gets a broker. The GPU workers store no data, so the autoscaler can remove them when they are idle.
#
# The web console and the metrics are on port 8092 of one broker node, which `rayqueue status` shows. Ray's security
# group does not open that port to the outside, so forward it through the head and open http://localhost:8092:
#
#   ssh -i ~/.ssh/ray-autoscaler_us-west-2.pem -L 8092:BROKER_IP:8092 ubuntu@$(ray get-head-ip cluster.yaml | tail -1)
#
# `ray down cluster.yaml` stops the broker instances and keeps their disks, and the next `ray up` restores the cluster.
# The launcher does not drain the nodes, so run `rayqueue shutdown` first if tiered topics must finish their uploads.
#
# THESE CHANGES REPLACE THE BROKERS' DISKS, because Ray then launches new instances for all brokers at once:
#
#   * Any change in the node_config of the type "broker", such as the image, the instance type or the volume's size.
#   * A change of the subnets, the security group or the key pair, which Ray adds to node_config.
#   * Any change in auth, including the contents of the SSH key. Another computer can have another key.
#   * Another cluster_name, region, zone or name of the node type.
#   * With `cache_stopped_nodes: false`, every `ray down`.
#
# The old volumes remain in your account. To change the brokers' machines, add a second node type with the same label,
# and remove the old brokers with `rayqueue broker remove` before you remove their type. Changes of file_mounts, of the
# commands and of the other node types keep the brokers' disks.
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
  "~/rayqueue-deploy": "deploy"

# With the constraints, a node that starts months later gets the same version of every package as the first nodes.
setup_commands:
  - sudo install -d -o ubuntu -g ubuntu /var/lib/rayqueue
  - sudo apt-get update -qq && sudo apt-get install -qq python3.12-venv python3.12-dev g++
  - python3.12 -m venv ~/rayqueue-venv
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet --force-reinstall --no-deps ~/rayqueue-dist/rayqueue-0.8.0.dev0.tar.gz
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet "$HOME/rayqueue-dist/rayqueue-0.8.0.dev0.tar.gz[all]"
  - grep -q rayqueue-venv ~/.bashrc || echo 'export PATH="$HOME/rayqueue-venv/bin:$PATH"' >> ~/.bashrc

head_setup_commands:
  - PIP_CONSTRAINT=~/rayqueue-constraints.txt PIP_BUILD_CONSTRAINT=~/rayqueue-constraints.txt
    ~/rayqueue-venv/bin/pip install --quiet boto3  # The autoscaler uses it to start instances.

# Ray runs its workers at a low CPU priority (nice 15). RAY_worker_niceness=0 gives the brokers normal priority.
head_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
  # The job waits for the broker nodes without blocking `ray up`. To deploy your stages too, append a command such as
  # `-- python ~/rayqueue-deploy/pipeline.py s3://YOUR_BUCKET/landing`.
  - ~/rayqueue-venv/bin/ray job submit --no-wait --submission-id rayqueue-boot -- bash ~/rayqueue-deploy/boot.sh
    --min-nodes 3 --node-selector rayqueue=broker --data-dir /var/lib/rayqueue -c console.port=8092

worker_start_ray_commands:
  - ~/rayqueue-venv/bin/ray stop
  - ulimit -n 65536; RAY_worker_niceness=0 ~/rayqueue-venv/bin/ray start --address=$RAY_HEAD_IP:6379
