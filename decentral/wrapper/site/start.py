"""How a user's loop becomes a site: it describes its model, and begins a run or joins one."""

import json
import secrets
import socket
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from decentral.algorithms import Algorithm
from decentral.errors import StorageError, UserError
from decentral.records.storage import Damaged
from decentral.sites import SITE, Bucket, joining
from decentral.sites.buffers import SharedBuffers
from decentral.sites.files import FragmentFiles, buffers_file, create
from decentral.sites.fragment import Weights
from decentral.sites.heartbeats import SiteClock
from decentral.sites.manifests import Buffers, Parameter, Run
from decentral.sites.site import Site
from decentral.sites.store import BucketStore, RetryingStore
from decentral.tasks.compiled import original, plain_name
from decentral.training.optim.parameter_groups import hidden_matrices
from decentral.utils.messages import warn
from decentral.wrapper.core.model import UserModel, unwrapped
from decentral.wrapper.site.buffers import SiteBuffers


def ensure_process_group() -> None:
    """Initialize a process group of only this process, unless a group already exists."""
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def bare(model: UserModel) -> torch.nn.Module:
    """Return the user's module without DDP, also if the DDP wrapper is compiled."""
    return unwrapped(original(model.module))


def describe(model: UserModel, same: Mapping[str, Any], over: Bucket) -> Run:
    """Build the manifest of the run that this site would create if the bucket has no run yet.

    `same` holds the arguments of `wrap` that must be equal on all sites. All processes of the site
    must call this function.
    """
    method = {key: value for key, value in same.items() if key.startswith("algorithm")}
    frozen = [p for p in model.module.parameters() if not p.requires_grad]
    method["the checksum of the frozen weights"] = int(model.whole_fingerprints(frozen).sum())
    module = bare(model)
    names, matrices = {p: name for name, p in module.named_parameters()}, hidden_matrices(module)
    parameters = [
        Parameter(
            name=plain_name(names[p]),
            shape=[*p.shape],
            dtype=str(p.dtype),
            is_matrix=id(p) in matrices,
        )
        for p in model.named.values()
    ]
    return Run(
        id=secrets.token_hex(6),
        same=json.loads(json.dumps(method, default=str)),
        parameters=parameters,
        total_steps=over.total_steps,
        total_tokens=over.total_tokens,
    )


def join(
    proposed: Run, buffers: SiteBuffers, algorithm: Algorithm, over: Bucket, weights: Weights
) -> Site:
    """Join the run in the bucket `over`, and load its latest outer model into `weights`.

    If the bucket has no run yet, the run `proposed` is created. The model's `buffers` follow those
    of the run.

    Raises:
        UserError: If the bucket is unreachable or damaged, or holds an incompatible run.
    """
    # After a fork, torch renews its thread pool at the next use, and fails if two threads do that
    # at once, as those of a download would. This call renews it now.
    torch.set_num_threads(torch.get_num_threads())
    store, id = BucketStore(over.url), secrets.token_hex(6)
    may_remove = store.check()
    if not may_remove:
        warn(
            "The keys may not delete files in %s, so the bucket grows with each round. Give them"
            " that right.",
            over.url,
        )
    patient, clock = RetryingStore(store), SiteClock()
    began_s = clock.now()
    try:
        run = joining.begin_or_join(patient, proposed)
        create(patient, buffers_file(run.id), Buffers(names=buffers.names))
        plan = joining.plan_for(run, joining.with_settings_of(run, algorithm))
        fragments = joining.fragments_of(run, plan)
        heads = [
            joining.take_model(patient, run, number, fragment, weights, id)
            for number, fragment in enumerate(fragments)
        ]
        shared = None
        if local := buffers.read():
            shared = SharedBuffers(FragmentFiles(patient, run.id, 0), run.id, local)
            shared.restore(heads[0].number)
    except Damaged as error:
        raise UserError(
            f"cannot join the run at {over.url}: {error}; put that file back, or go back to an"
            " earlier round with decentral rollback",
            "over",
        ) from None
    except StorageError as error:
        raise UserError(f"cannot join the run at {over.url}: {error}", "over") from None
    for fragment in fragments:
        fragment.restart(weights)
    host = socket.gethostname().lower().partition(".")[0][:40]
    label = over.site or f"{host if SITE.fullmatch(host) else 'site'}-{id[:6]}"
    parts = store, run, plan, over, weights, fragments, heads
    site = Site(*parts, id=id, label=label, clock=clock, warn=warn, joined_s=clock.now() - began_s)
    for rounds in site.rounds:
        rounds.may_remove = may_remove
    if shared is not None:
        shared.files = site.rounds[0].files  # whose failed requests the site itself repeats
        site.rounds[0].buffers = shared
        site.local_buffers = buffers
        buffers.follow(shared.common)
    return site
