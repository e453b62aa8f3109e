# A Ray cluster on AWS: ray up launch/aws.yaml. README.md has the steps.
# With four GPUs in each machine, set workers to the number of machines, and run with
#   ray.gpus_per_worker=4 ray.processes_per_worker=4 ray.cpus_per_worker=4 ray.fsdp=false

# Knobs
cluster_name: decentral
provider:
  type: aws
  region: us-west-2
  availability_zone: us-west-2a # one zone: links between zones are slow, and cost
  cache_stopped_nodes: false # `ray down` terminates the machines
metadata: # Ray reads nothing here; the names are used below
  machines: &machines 3 # beside the head
  machine: &machine
    InstanceType: m6i.xlarge # with four GPUs: g5.12xlarge; Ray finds the cards by itself
    # README.md has the commands that find the AMI of your region, and create the instance profile.
    ImageId: ami-REPLACE-ME # Ray's default has Ubuntu 18.04, and a driver for CUDA 11
    IamInstanceProfile: {Name: decentral} # by default, only the head may use S3
    BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 140}}]
  image: &image ghcr.io/you/decentral:latest # of launch/Dockerfile
  # Shared storage is optional; README.md says when to use it. Without it, replace the command with
  # `sudo mkdir -p /shared`, and fetch the results from the head before `ray down`.
  # The EFS file system must admit NFS (port 2049) from the machines' network.
  storage: &storage >-
    sudo mkdir -p /shared && { mountpoint -q /shared ||
    sudo mount -t nfs4 fs-0123456789abcdef0.efs.us-west-2.amazonaws.com:/ /shared; }
auth: {ssh_user: ubuntu}

# How it is done
max_workers: *machines
head_node_type: head
available_node_types:
  head: {node_config: *machine, resources: {}} # Ray looks them up
  machine:
    node_config: *machine
    resources: {}
    min_workers: *machines
    max_workers: *machines
docker:
  image: *image
  container_name: decentral
  run_options:
    - --env=RAY_AUTH_MODE=token
    - --volume=/shared:/shared
    # On a machine with GPUs, Ray selects Nvidia's runtime, which passes on only the GPUs named here.
    - --env=NVIDIA_VISIBLE_DEVICES=all
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
initialization_commands:
  - command -v mount.nfs4 || { sudo apt-get update && sudo apt-get install -y nfs-common; }
  - *storage
setup_commands: []
# The head starts and ends the other machines. Naming aiobotocore keeps a botocore that s3fs accepts.
head_setup_commands: [pip install -q -c /decentral/constraints.txt boto3 aiobotocore]
head_start_ray_commands:
  - ray stop
  - ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - ray start --address=$RAY_HEAD_IP:6379
