"""Render report.html, a self-contained page that loads nothing from the network.

All text from run directories is escaped: by Jinja in the page, and by `_data` in the script's JSON.
The content security policy allows only the page's own script, identified by its hash.
"""

import base64
import datetime
import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict
from importlib import resources

import jinja2
from markupsafe import Markup

from decentral.analysis.reports.answer import paragraph, standings
from decentral.analysis.reports.looks import DASHES, looks_of
from decentral.analysis.reports.networks import Network
from decentral.analysis.reports.tables import (
    DEFAULT_CONDITIONS,
    Table,
    attendance,
    differences,
    for_page,
    transient_stages,
)
from decentral.analysis.results.columns import Axis
from decentral.analysis.results.curves import Chart
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import by_method, differing, runs_of, short
from decentral.topology.draw import FRAME
from decentral.utils.masking import masked
from decentral.utils.version import VERSION

PACKAGE = "decentral.analysis.reports"
MAX_CURVES = 8  # curves of each condition that are visible when the page opens


def html(
    results: Results,
    charts: Sequence[Chart],
    axes: Sequence[Axis],
    networks: Sequence[Network],
    x: str,
    noted: Sequence[str],
    chosen: str,
    crossed: Sequence[Table],
    warnings: Sequence[str],
) -> str:
    """Render the report as HTML.

    Args:
        results: The final results of all groups.
        charts: The charts to draw.
        axes: The horizontal axes that the reader can switch between.
        networks: The pictures of the topologies.
        x: Name of the initial horizontal axis.
        noted: Messages about what the report leaves out.
        chosen: Description of the user's filters, if any.
        crossed: Additional tables, such as methods against another key.
        warnings: Warnings of the runs and their sweeps.
    """
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader(PACKAGE, "."),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=jinja2.StrictUndefined,
    )
    script = resources.read_text(PACKAGE, "page.js")
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    groups = results.groups
    runs = runs_of(groups)
    keys = differing([group.config for group in groups])
    others = [column for column in results.columns if column is not results.main]
    changed = [
        [variant, *(short(group.config[key]) if key in group.config else "–" for key in keys)]
        for group, variant in zip(groups, results.variants, strict=True)
    ]
    finals, folded = for_page(results)
    return environment.get_template("page.html").render(
        script=Markup(script),
        script_hash=digest,
        style=Markup(resources.read_text(PACKAGE, "page.css")),
        data=Markup(_data(results, charts, axes, x)),
        results=results,
        answer=paragraph(results),
        verdicts=[*standings(results), *transient_stages(results)],
        charts=charts,
        axes=axes,
        x=x,
        runs=runs,
        attendance=[
            each for run in runs if run.sites for each in (Table(*run.sites), attendance(run))
        ],
        finals=finals,
        folded=folded,
        methods=by_method(groups),
        differences=[
            differences(results, c, ["p", "seeds needed"]) for c in (results.main, *others)
        ],
        networks=networks,
        default_conditions=DEFAULT_CONDITIONS,
        frame=FRAME,
        changed=Table("", ["", *keys], changed),
        common=[(key, short(value)) for key, value in groups[0].config.items() if key not in keys],
        noted=noted,
        warnings=masked(warnings),  # releases up to 0.14 stored them with any password
        descriptions=[*dict.fromkeys(run.data for run in runs if run.data)],
        crossed=crossed,
        chosen=chosen,
        date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
        version=VERSION,
        looks=looks_of(results),
        dashes=DASHES,
    )


def _data(results: Results, charts: Sequence[Chart], axes: Sequence[Axis], x: str) -> str:
    """Serialize the chart data as JSON that is safe to embed in a script element.

    `x` names the initial axis.
    """
    visible = [row for _, rows in results.panels for row in rows[:MAX_CURVES]]
    groups = [
        {
            "label": results.legend(place),
            "shown": place in visible,
            "colour": look.colour,
            "dash": " ".join(map(str, DASHES[look.dash])),
        }
        for place, look in enumerate(looks_of(results))
    ]
    content = {
        "x": x,
        "groups": groups,
        "panels": [rows for _, rows in results.panels],
        "axes": [*map(asdict, axes)],
        "charts": [*map(asdict, charts)],
    }
    text = json.dumps(
        content,
        separators=(",", ":"),
        allow_nan=False,
        default=lambda array: [float(f"{value:.6g}") for value in array],
    )
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")
