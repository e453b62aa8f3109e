# The image of decentral and Ray for every machine of a cluster. From the checkout:
#   docker build -f launch/Dockerfile -t IMAGE .
FROM python:3.14-slim

# Knob: torch's build; for CUDA https://download.pytorch.org/whl/cu132, for example.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu

# `ray up` copies files into containers with rsync, and its head reaches the other machines by ssh;
# KubeRay's probes ask with wget. torch.compile, which speeds up the codec of `bits`, requires g++.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ openssh-client rsync wget \
    && rm -rf /var/lib/apt/lists/*

# The parts of Nvidia's driver that a container gets, and the folder in which GKE mounts them.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64

WORKDIR /decentral
# Install the dependencies with an empty package first, so that editing the code keeps this layer.
COPY pyproject.toml constraints.txt ./
RUN mkdir decentral configs topologies && touch decentral/__init__.py README.md LICENSE \
    && pip install --no-cache-dir --extra-index-url "${TORCH_INDEX}" -c constraints.txt \
        -e '.[cluster,gcs,s3,transformers]'
COPY . .
RUN pip install --no-cache-dir --no-deps -e .
