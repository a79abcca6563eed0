"""Usage: figures-chart.py REPORTS SVG. Draws the README's chart from the reports that scripts/figures has saved."""

import json
import pathlib
import sys

import matplotlib.pyplot as plt

AHEAD, BEHIND = "#2b6cb0", "#c05621"


def draw(axes, rival, report, ratios, axis_end):
    bars = axes.barh(list(ratios), list(ratios.values()), color=[AHEAD if r >= 1 else BEHIND for r in ratios.values()])
    axes.bar_label(bars, fmt="%.2f", padding=3)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_title(f"{rival}\ncommit {report['revision']}", fontsize=10)
    axes.set_xlim(0, axis_end)
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)


def main(reports, output):
    etcd, postgres = (json.loads((pathlib.Path(reports) / f"{n}.json").read_text()) for n in ("etcd", "postgres"))
    etcd_version = next(side["version"] for side in etcd["sides"] if side["side"] == "etcd")
    # etcd has no streamed requests, so the chart shows unary RPCs on both sides.
    key_value = {
        cell["operation"]: cell["throughput"]["median"]
        for cell in etcd["cells"]
        if cell["side"] == "flotilla" and not cell["operation"].startswith("stream-")
    }
    sql = {
        case["workload"]: case["speed"]["median"]
        for case in postgres["comparisons"]
        if (case["system"], case["sql_nodes"], case["isolation"]) == ("flotilla", 1, "read-committed")
    }
    axis_end = 1.2 * max(1, *key_value.values(), *sql.values())

    # Without these settings and the empty date, equal reports would give different files.
    plt.rcParams |= {"svg.hashsalt": "flotilla", "svg.fonttype": "none"}
    figure, (left, right) = plt.subplots(1, 2, figsize=(9, 2.9), layout="constrained")
    draw(left, f"etcd {etcd_version}, key-value", etcd, key_value, axis_end)
    draw(right, f"PostgreSQL {postgres['versions']['postgres']}, READ COMMITTED", postgres, sql, axis_end)
    figure.supxlabel("Flotilla's throughput divided by the other system's. Above 1, Flotilla is faster.", fontsize=10)
    figure.savefig(output, metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
