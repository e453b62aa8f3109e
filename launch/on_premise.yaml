# A Ray cluster on machines that you reach by SSH: ray up launch/on_premise.yaml. README.md has the
# steps. Install decentral at the same path on all machines; they need no shared storage.
# With four GPUs in each machine, set workers to the number of machines, and run with
#   ray.gpus_per_worker=4 ray.processes_per_worker=4 ray.cpus_per_worker=4 ray.fsdp=false

# Knobs
cluster_name: decentral
provider:
  type: local
  # Addresses in the private network of the machines: models travel through it unencrypted. If you
  # reach the head by another address, add it as external_head_ip.
  head_ip: 10.0.0.1
  worker_ips: [10.0.0.2, 10.0.0.3]
auth: {ssh_user: you, ssh_private_key: ~/.ssh/id_ed25519}
metadata: # Ray reads nothing here; the name is used below
  checkout: &checkout ln -sfn /shared/decentral ~/decentral # the one that has .venv

# How it is done
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
initialization_commands:
  - *checkout
  - >-
    line='export PATH=~/decentral/.venv/bin:$PATH RAY_AUTH_MODE=token';
    grep -qxF "$line" ~/.bashrc || echo "$line" >> ~/.bashrc
head_start_ray_commands:
  - ray stop
  # Version 2 of Ray's autoscaler starts no machines of this kind: ray-project/ray#57153. Without
  # --node-ip-address, Ray takes the address of the default route, which may be public.
  - >-
    RAY_AUTH_MODE=token RAY_enable_autoscaler_v2=0
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
    --node-ip-address=$(grep -oP '"head_ip": "\K[^"]+' ~/ray_bootstrap_config.yaml)
worker_start_ray_commands:
  - ray stop
  - RAY_AUTH_MODE=token ray start --address=$RAY_HEAD_IP:6379
