# One site of a run that shares a bucket (docs/sites.md), on a spot instance. From the checkout:
#   sky jobs launch launch/skypilot.yaml --env URL=s3://bucket/run \
#     --secret AWS_ACCESS_KEY_ID --secret AWS_SECRET_ACCESS_KEY
# After a preemption SkyPilot starts the job on another machine, and the site joins the run again.
# SkyPilot's parser accepts this file, but no cloud has run it.

# Knobs
name: decentral-site
resources:
  accelerators: L4:1
  use_spot: true
  job_recovery: {max_restarts_on_errors: 3} # preemptions do not count
envs: # --env NAME=VALUE overrides these; those that are null must be given
  URL: null # of the run, the same at all sites
  SCRIPT: train.py # in the checkout; it gets the URL as its argument
  EXTRAS: s3 # of decentral, such as gcs,transformers
  AWS_ENDPOINT_URL: "" # if the server is not AWS
secrets: # --secret NAME takes the value from your shell
  AWS_ACCESS_KEY_ID: null
  AWS_SECRET_ACCESS_KEY: null

# How it is done
workdir: . # SkyPilot copies it, without the files that .gitignore names
setup: |
  set -e
  pip install -q uv && uv venv -q --seed --python 3.14 .venv
  .venv/bin/pip install -q -c constraints.txt -e ".[$EXTRAS]"
  # With a driver that is too old for this build of torch, the script would train on the CPU.
  if nvidia-smi -L; then .venv/bin/python -c 'import torch; torch.cuda.init()'; fi
run: |
  .venv/bin/python "$SCRIPT" "$URL"
