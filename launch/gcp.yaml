# A Ray cluster on Google Cloud: ray up launch/gcp.yaml. README.md has the steps.
# With four GPUs in each machine, set workers to the number of machines, and run with
#   ray.gpus_per_worker=4 ray.processes_per_worker=4 ray.cpus_per_worker=4 ray.fsdp=false

# Knobs
cluster_name: decentral
provider:
  type: gcp
  project_id: your-project # replace it below as well
  region: us-west1
  availability_zone: us-west1-a
metadata: # Ray reads nothing here; the names are used below
  machines: &machines 3 # beside the head
  machine: &machine
    machineType: n2-standard-4 # with four T4 GPUs: n1-standard-32
    disks:
      - boot: true
        autoDelete: true
        type: PERSISTENT
        initializeParams:
          diskSizeGb: 100
          # With GPUs, an image that has Nvidia's driver:
          # projects/ubuntu-os-accelerator-images/global/images/family/ubuntu-accelerator-2204-amd64-with-nvidia-580
          sourceImage: projects/ubuntu-os-cloud/global/images/family/ubuntu-2204-lts
    serviceAccounts: # Ray creates this account, but by default only the head may use buckets
      - email: ray-autoscaler-sa-v1@your-project.iam.gserviceaccount.com
        scopes: [https://www.googleapis.com/auth/cloud-platform]
    # With GPUs, also these:
    # guestAccelerators:
    #   - {acceleratorType: projects/your-project/zones/us-west1-a/acceleratorTypes/nvidia-tesla-t4, acceleratorCount: 4}
    # scheduling: [{onHostMaintenance: TERMINATE}]
  resources: &resources {CPU: 4} # of a machine; with GPUs: {CPU: 32, GPU: 4}
  image: &image ghcr.io/you/decentral:latest # of launch/Dockerfile
  # Shared storage is optional; README.md says when to use it. Without it, replace the command with
  # `sudo mkdir -p /shared`, and fetch the results from the head before `ray down`.
  # The Filestore share is in the machines' network; its page tells its address.
  storage: &storage >-
    sudo mkdir -p /shared && { mountpoint -q /shared ||
    sudo mount -t nfs 10.0.0.2:/share /shared; }
auth: {ssh_user: ubuntu}

# How it is done
max_workers: *machines
head_node_type: head
available_node_types:
  head: {node_config: *machine, resources: *resources}
  machine:
    node_config: *machine
    resources: *resources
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
  # Each command logs in anew, so the next one is of the group docker.
  - command -v docker || { curl -fsSL https://get.docker.com | sudo sh && sudo usermod -aG docker $USER; }
  # With GPUs, Docker needs Nvidia's container toolkit.
  - |
    if nvidia-smi -L && ! docker info -f '{{.Runtimes}}' | grep -q nvidia-container-runtime; then
      repository=https://nvidia.github.io/libnvidia-container key=/usr/share/keyrings/nvidia-container.asc
      sudo curl -fsSL -o $key $repository/gpgkey &&
      echo "deb [signed-by=$key] $repository/stable/deb/amd64 /" | sudo tee /etc/apt/sources.list.d/nvidia-container-toolkit.list &&
      sudo apt-get update && sudo apt-get install -y nvidia-container-toolkit &&
      sudo nvidia-ctk runtime configure --runtime=docker && sudo systemctl restart docker
    fi
setup_commands: []
head_setup_commands: [pip install -q google-api-python-client] # it starts and ends the others
head_start_ray_commands:
  - ray stop
  - ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - ray start --address=$RAY_HEAD_IP:6379
