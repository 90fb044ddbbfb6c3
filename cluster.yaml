# Runs Ray and rayqueue on AWS, with three broker nodes and an autoscaling group of spot GPU workers.
# This file has run only on simulated machines. "Deploy on AWS" in docs/deployment.md is its guide.
#
# Create the roles rayqueue-head and rayqueue-worker as the guide shows. Set the region (in two places), the zone and the
# image IDs below. Then run these commands in the repository:
#
#   make wheel
#   source .venv/bin/activate
#   pip install --constraint constraints.txt boto3
#   ray up cluster.yaml
#   ray exec cluster.yaml 'ray job logs --follow rayqueue-boot'
#
# `ray down cluster.yaml` stops the instances and keeps their disks, and the next `ray up` starts them again.
#
# DO NOT CHANGE THE BROKERS' node_config OR THE SSH KEY AFTER THE FIRST `ray up`. Nothing happens at first. But once the
# instances have stopped, `ray up` launches new brokers with empty disks. To get your data back, revert the change, and
# run `ray down` and `ray up`. If you have changed cluster_name or the region, run `ray down` before you revert.
# Afterwards, delete the unused instances and their volumes. These changes have that effect:
#
# * Any change in the node_config of the type `broker`, such as the image, the instance type, the role or the volume.
# * Other subnets, another security group or another key pair, which Ray adds to node_config.
# * Any change in `auth`, including the contents of the SSH key. Another computer can have another key.
# * Another cluster_name, region, zone or name of the node type.
#
# The boot then waits for the old disks. A change of `auth` or of the network also replaces the head at the next `ray
# up`. No node knows the old cluster then, so an empty one starts. You can freely change file_mounts, the commands and
# the GPU workers.
#
# Other machines for the brokers: Add a second node type with the label rayqueue=broker, and raise max_workers. Remove
# the old brokers with `rayqueue broker remove` before you remove their type. Each `ray up` restarts the cluster. Ray
# leaves the instances of a removed type running, so terminate them and delete their volumes yourself.
#
# Roles: rayqueue needs only the guide's four S3 actions. If your own tasks make multipart uploads, add
# s3:AbortMultipartUpload. The head's role replaces Ray's default role, which cannot pass a role on to the workers. Its
# EC2 actions apply to all instances of your account, and its last statement is for the account's first spot instance.
# Your own credentials need iam:PassRole for rayqueue-head.
#
# Backup: The launcher does not drain the nodes, so run `rayqueue shutdown` before `ray down` if the backup and the
# tiered topics must be complete. For a boot that restores the backup on empty disks, add `-c
# backup.uri=s3://YOUR_BUCKET/backup` to the arguments of boot.sh below.
#
# Failures: After a reboot of the head, run `ray up` again. The autoscaler replaces a lost broker instance, whose volume
# remains in your account.
#
# Console: `rayqueue status` shows the IP address of its node. Run this command, and open http://localhost:8092:
#
#   ssh -i ~/.ssh/ray-autoscaler_us-west-2.pem -L 8092:BROKER_IP:8092 ubuntu@HEAD_IP
#
# Tests: With moto as EC2, IAM and S3, they cover the roles, the first start, a backup, a GPU worker's access to the
# bucket, `ray down` and `ray up`, a changed node_config and its revert, and a terminated broker. moto only approximates
# IAM. The statement for spot instances, a security group, a real GPU and a replaced head have not been tested.

cluster_name: rayqueue

provider:
  type: aws
  region: us-west-2
  # To spread the replicas over zones, define one broker node type for each zone. Give each type a subnet of its zone in
  # node_config.SubnetIds, and add the zone as the label ray.io/availability-zone.
  availability_zone: us-west-2a
  # Ray stops on-demand instances instead of terminating them, and restarts them with their disks when it needs them.
  # Keep this setting. Without it, `ray down` terminates the instances, and only their detached volumes remain.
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
      IamInstanceProfile: {Name: rayqueue-head}
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}

  # Every node with the label rayqueue=broker gets a broker.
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
      IamInstanceProfile: {Name: rayqueue-worker}
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          # The volume outlives a terminated instance. Delete it yourself when you no longer need the data.
          Ebs: {VolumeSize: 500, VolumeType: gp3, DeleteOnTermination: false}

  # These workers store no data, so the autoscaler removes them when they are idle.
  gpu-spot:
    labels:
      ray.io/market-type: spot
    resources: {}
    min_workers: 0
    max_workers: 10
    node_config:
      InstanceType: g6.xlarge
      ImageId: ami-00000000000000000  # Ubuntu 24.04 with the NVIDIA driver
      IamInstanceProfile: {Name: rayqueue-worker}
      InstanceMarketOptions:
        MarketType: spot
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 100, VolumeType: gp3}

# The brokers and your tasks take the region of your bucket from this variable.
initialization_commands:
  - echo 'export AWS_DEFAULT_REGION=us-west-2' >> ~/.bashrc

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
