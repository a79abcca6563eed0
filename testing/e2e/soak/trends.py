"""Finds growth and slow-downs, by comparing the last third of a run with the middle third.

The first third is a warm-up, in which the caches fill and garbage accumulates for `gc.ttl`.
"""

import collections
import fnmatch
import statistics

# In a shorter run, the warm-up extends into the middle third.
MINUTES_MIN = 30
# TPC-C is the only workload whose live data grows. This is a generous estimate of what a transaction adds.
TPCC_MIB_PER_TRANSACTION = 1.5 / 1024

# The late value of a matching column may be `factor` times the middle one, plus `slack`, plus `per_tpcc_mib` for each
# MiB that TPC-C has added. With a factor below 1, that is a lower limit. A figure that grows at a constant rate from
# zero has the ratio 5/3.
Rule = collections.namedtuple("Rule", "pattern factor slack per_tpcc_mib summary", defaults=(0, 0, statistics.median))
RULES = [
    # Only the first node runs from the start to the end.
    Rule("node1_heap_mib", 1.1, slack=16),
    Rule("node1_fds", 1.1, slack=10, per_tpcc_mib=0.1),
    Rule("node1_threads", 1.1, slack=4),
    Rule("node*_engine_mib", 1.2, slack=16, per_tpcc_mib=2),
    # The Raft log and the backups grow and are then deleted in large steps, for which the mean is steadier.
    Rule("node*_log_mib", 1.2, slack=32, summary=statistics.fmean),
    Rule("backup_mib", 1.2, per_tpcc_mib=4, summary=statistics.fmean),
    Rule("range_mib", 1.15, per_tpcc_mib=1),
    Rule("ranges", 1.15, slack=3, per_tpcc_mib=0.5),
    # The load is constant, so work that becomes more expensive shows in the CPU time long before throughput falls.
    Rule("node_cores", 1.25),
    # This has no limit. It shows whether the clients or other work on the machine explain a slow-down.
    Rule("other_cores", None),
    Rule("*_p50_ms", 2, slack=5),
    Rule("*_per_second", 0.8, summary=statistics.fmean),
]

Trend = collections.namedtuple("Trend", "column middle late limit is_ok")


def compare(samples):
    """Returns a `Trend` for each column of `samples` that has a rule, and values in both thirds."""
    end = samples[-1]["minute"]
    thirds = [[each for each in samples if part * end / 3 < each["minute"] <= (part + 1) * end / 3] for part in (1, 2)]

    def summarize(column, summary):
        values = [[sample[column] for sample in third if column in sample] for third in thirds]
        return [summary(own) for own in values] if all(values) else None

    earlier, later = summarize("tpcc_transactions", statistics.fmean) or (0, 0)
    tpcc_mib, trends = (later - earlier) * TPCC_MIB_PER_TRANSACTION, []
    for rule in RULES:
        for column in sorted(fnmatch.filter(set().union(*samples), rule.pattern)):
            if summaries := summarize(column, rule.summary):
                middle, late = summaries
                limit = rule.factor and rule.factor * middle + rule.slack + rule.per_tpcc_mib * tpcc_mib
                is_ok = limit is None or (late <= limit if rule.factor > 1 else late >= limit)
                trends.append(Trend(column, middle, late, limit, is_ok))
    return trends


def table(trends):
    lines = [f"{'':26}{'middle':>10}{'late':>10}{'limit':>10}"]
    for column, *figures, is_ok in trends:
        cells = "".join(f"{figure:10.2f}" for figure in figures if figure is not None)
        lines.append(f"{column:26}{cells}{'' if is_ok else '  exceeded'}")
    return "\n".join(lines)
