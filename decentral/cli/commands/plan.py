"""The `plan` command, which ranks methods for a network. It is implemented in tools/plan."""

from functools import partial
from pathlib import Path
from typing import Annotated

from typer import Argument, Context, Option

from decentral.cli.commands.shared import (
    AsJson,
    errors,
    expanded,
    find_user_code,
    given_options,
    print_result,
    print_to_stderr,
)

COMMAND_ONLY_OPTIONS = "words", "measure_config", "top", "as_json"  # not fields of `PlanOptions`
OVERLAP = "Overlap"  # a panel of --help
HostsOption = partial(Option, rich_help_panel="Language models")
SearchOption = partial(Option, rich_help_panel="Search")


def plan(
    context: Context,
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="[KEY=VALUE ...]",
            help="With --task: overrides for the task's config, such as task.batch_size=16.",
        ),
    ] = None,
    cluster: Annotated[
        Path | None,
        Option(
            callback=expanded,
            help="A graph file of the workers and their links, or a name such as abilene.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        Option(
            "--workers",
            "-n",
            help="Number of workers, if all links are equal and there is no --cluster.",
        ),
    ] = None,
    latency_ms: Annotated[
        float | None,
        Option(
            help="One-way latency of a link. With --cluster: the default for links without one."
        ),
    ] = None,
    bandwidth_gbps: Annotated[
        float | None,
        Option(help="Bandwidth of a link. With --cluster: the default for links without one."),
    ] = None,
    all_reduce_gbps: Annotated[
        float | None,
        Option(help="Effective bandwidth of an all-reduce; by default the bandwidth of a link."),
    ] = None,
    all_reduce_ms: Annotated[
        float | None, Option(help="Measured time of an all-reduce of this model over all workers.")
    ] = None,
    exchange_ms: Annotated[
        float | None, Option(help="Measured time to exchange this model with one neighbour.")
    ] = None,
    compute_ms: Annotated[
        float | None, Option(help="Computation time of one step on one worker.")
    ] = None,
    codec_ms: Annotated[
        float | None,
        Option(
            help="Time that a worker spends on the codec for each average. decentral profile"
            " measures it. By default, 12% of a step's computation."
        ),
    ] = None,
    ddp_overlap: Annotated[
        bool,
        Option(
            "--ddp-overlap",
            help="Let gradients travel for the whole backward pass.",
            rich_help_panel=OVERLAP,
        ),
    ] = False,
    send_early: Annotated[
        bool,
        Option(
            help="Send during the backward pass, as run does; wrap and launch do not.",
            rich_help_panel=OVERLAP,
        ),
    ] = True,
    hosts: Annotated[
        int | None,
        HostsOption(
            help="Number of machines that train a language model. Each shards the model over its"
            " GPUs."
        ),
    ] = None,
    gpus_per_host: Annotated[int, HostsOption(help="With --hosts: GPUs in each machine.")] = 8,
    wan_gbps: Annotated[
        float | None,
        HostsOption(help="With --hosts: bandwidth of each machine's link to the others."),
    ] = None,
    tokens: Annotated[
        float | None,
        HostsOption(help="With --hosts: total training tokens; by default 20 per parameter."),
    ] = None,
    tokens_per_step: Annotated[
        float, HostsOption(help="With --hosts: tokens per step, summed over all machines.")
    ] = 1048576,
    gpu_tflops: Annotated[
        float,
        HostsOption(
            help="With --hosts: peak speed of a GPU; the default is an H100 in bfloat16. Not"
            " needed with --compute-ms."
        ),
    ] = 989,
    utilization: Annotated[
        float,
        HostsOption(
            help="With --hosts: fraction of the peak speed that training reaches. Not needed with"
            " --compute-ms."
        ),
    ] = 0.4,
    price_per_gb: Annotated[
        float,
        HostsOption(
            help="With --hosts: price in dollars per GB downloaded from a bucket; the default is"
            " Amazon S3's price for transfers to the internet."
        ),
    ] = 0.09,
    steps: Annotated[
        int | None, Option(help="Number of training steps. Adds the total time to the table.")
    ] = None,
    data: Annotated[
        str, Option(help="The workers' data: iid or non_iid. A --task sets the default.")
    ] = "iid",
    epochs: Annotated[
        list[str],
        Option(
            help="METHOD=NUMBER: epochs that a method needs to reach the target, if known. May"
            " be repeated; needs --task, or --samples and --batch."
        ),
    ] = [],
    samples: Annotated[int | None, Option(help="Samples in an epoch.")] = None,
    batch: Annotated[int | None, Option(help="Samples per step, summed over all workers.")] = None,
    parameters: Annotated[
        float | None,
        Option(help="Number of the model's parameters, such as 25.5e6. Not needed with --task."),
    ] = None,
    dtype: Annotated[str, Option(help="Precision of the parameters.")] = "float32",
    method: Annotated[list[str], Option(help="Consider only this method. May be repeated.")] = [],
    topology: Annotated[
        list[str], Option(help="Consider only this topology. May be repeated.")
    ] = [],
    period: Annotated[
        list[int],
        Option(help="Consider only this number of steps between global averages. May be repeated."),
    ] = [],
    task: Annotated[
        str | None, SearchOption(help="Task to train in a search, or to write a config for.")
    ] = None,
    target: Annotated[
        str | None,
        SearchOption(
            help="Search for the candidate that reaches this target first, such as accuracy=0.95"
            " or loss=0.2. Needs --task."
        ),
    ] = None,
    lr: Annotated[
        list[float], SearchOption(help="Learning rate to try in the search. May be repeated.")
    ] = [0.1, 0.3, 1.0],
    seeds: Annotated[int, SearchOption(help="Number of seeds to try in the search.")] = 3,
    max_steps: Annotated[
        int, SearchOption(help="Maximum number of steps per run of the search.")
    ] = 400,
    every: Annotated[int, SearchOption(help="Steps between evaluations in the search.")] = 5,
    jobs: Annotated[
        int | None,
        SearchOption(help="Number of processes for the search; by default one per core."),
    ] = None,
    write: Annotated[
        Path | None,
        SearchOption(callback=expanded, help="File to write the best config to. Needs --task."),
    ] = None,
    measure_config: Annotated[
        Path | None,
        Option(
            "--measure",
            callback=expanded,
            metavar="CONFIG",
            help="First measure the cluster with the workers and the task of this config, and write"
            " the result to the --cluster file.",
        ),
    ] = None,
    top: Annotated[int, Option(min=1, help="Maximum number of rows, besides DDP.")] = 12,
    as_json: AsJson = False,
) -> None:
    """Rank methods, topologies and periods by training time on your network.

    With --task and --target, the simulator measures the time to reach the target. With --epochs,
    the ranking uses the epochs that you give. Otherwise it uses the estimated time to reach the
    same loss as DDP.

    With --hosts, it plans the training of a language model on machines with slow links, such as
    decentral plan --hosts 8 --gpus-per-host 8 --wan-gbps 1 --parameters 1.3e9
    """
    # Only options that were given take precedence over the task's config.
    values = given_options(context, locals(), *COMMAND_ONLY_OPTIONS)
    from decentral.cli.tools.plan import planning, show_hosts, show_plan
    from decentral.cli.tools.plan.options import checked_options
    from decentral.config.reading import parse_overrides
    from decentral.config.shipped import shipped_graph

    if cluster is not None and measure_config is None:
        values["cluster"] = shipped_graph(str(cluster)) or cluster
    options = checked_options(changes=parse_overrides(words or []), **values)
    find_user_code()
    if measure_config is not None:
        from decentral.cli.tools.measure import measure_for_plan

        planning.check(options)  # before the measurement, which takes a minute
        measure_for_plan(measure_config, options.cluster)
    with errors.status("planning"):  # shown on a terminal only
        result = planning.plan(options)
    if isinstance(result, planning.HostPlan):
        print_result(as_json, result.json(), *show_hosts.tables(result, top))
        return
    print_result(as_json, result.json(), *show_plan.tables(result, top))
    if options.write is not None:
        result.write(options.write)
        print_to_stderr(f"written to {options.write}")
