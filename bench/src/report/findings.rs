//! Workload-specific results, such as the outcome of an invariant check.
//!
//! Workloads fill in these types. Their fields are flattened into the run's JSON object and appended to its `result`
//! line.

use std::path::PathBuf;

use serde::Serialize;

use crate::table::or_dash;

/// The workload-specific results of a run.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub(crate) enum Findings {
    Bank(BankFindings),
    Counter(CounterFindings),
    Ycsb(YcsbFindings),
    Tpcc(TpccFindings),
    Txn(TxnFindings),
    Consistency(ConsistencyFindings),
}

impl Findings {
    /// Returns whether the workload's invariants held, or `None` if it checks none.
    pub(super) fn passed(&self) -> Option<bool> {
        match self {
            Self::Bank(findings) => Some(findings.passed()),
            Self::Counter(findings) => Some(findings.passed()),
            Self::Consistency(findings) => Some(findings.passed()),
            Self::Tpcc(findings) => Some(findings.passed()),
            Self::Ycsb(_) | Self::Txn(_) => None,
        }
    }

    /// Formats the workload's fields of the `result` line.
    pub(super) fn line(&self) -> String {
        match self {
            Self::Bank(findings) => findings.line(),
            Self::Counter(findings) => findings.line(),
            Self::Ycsb(findings) => findings.line(),
            Self::Tpcc(findings) => findings.line(),
            Self::Txn(findings) => findings.line(),
            Self::Consistency(findings) => findings.line(),
        }
    }
}

/// The results of the `bank` workload's checks.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct BankFindings {
    /// The expected sum of all balances.
    pub(crate) total: i64,
    /// The sum of all balances after the run.
    pub(crate) final_total: i64,
    /// Number of checks, including the final one.
    pub(crate) checks: u64,
    /// Number of checks that found a wrong total, or a missing or invalid balance.
    pub(crate) checks_wrong: u64,
    /// The first few wrong totals. `None` stands for a missing or invalid balance.
    pub(crate) wrong_totals: Vec<Option<i64>>,
}

impl BankFindings {
    const fn passed(&self) -> bool {
        self.checks_wrong == 0
    }

    fn line(&self) -> String {
        let Self { total, final_total, checks, checks_wrong, .. } = self;
        format!("checks={checks} checks_wrong={checks_wrong} total={total} final_total={final_total}")
    }
}

/// The results of the `counter` workload. All values include the warm-up.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct CounterFindings {
    /// The amount by which the counter increased.
    pub(crate) grown: i64,
    /// Number of acknowledged increments.
    pub(crate) acknowledged: i64,
    /// Number of increments with an ambiguous outcome.
    pub(crate) unknown: i64,
}

impl CounterFindings {
    fn passed(&self) -> bool {
        (self.acknowledged..=self.acknowledged + self.unknown).contains(&self.grown)
    }

    fn line(&self) -> String {
        format!("acknowledged={} unknown={} grown={}", self.acknowledged, self.unknown, self.grown)
    }
}

/// The results of the `ycsb` workload.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct YcsbFindings {
    /// Number of records after the run.
    pub(crate) final_records: u64,
}

impl YcsbFindings {
    fn line(&self) -> String {
        format!("records={}", self.final_records)
    }
}

/// The results of the `tpcc` workload.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TpccFindings {
    /// New-Order transactions per minute, including the intended rollbacks. This is not an audited TPC-C result.
    pub(crate) tpmc: f64,
    pub(crate) warehouses: i32,
    pub(crate) items: i32,
    /// Number of customers per district.
    pub(crate) customers: i32,
    /// Number of transactions that found a row missing or whose statement was rejected, including the warm-up.
    pub(crate) unexpected_errors: u64,
    /// The consistency conditions that did not hold after the run, or `None` if they were not checked.
    pub(crate) violations: Option<Vec<Violation>>,
}

impl TpccFindings {
    fn passed(&self) -> bool {
        self.unexpected_errors == 0 && self.violations.as_ref().is_none_or(Vec::is_empty)
    }

    fn line(&self) -> String {
        let Self { tpmc, warehouses, unexpected_errors, .. } = self;
        let violated = self.violations.as_deref().map_or("unchecked".to_owned(), Violation::list);
        format!("tpmc={tpmc:.1} warehouses={warehouses} unexpected_errors={unexpected_errors} violated={violated}")
    }
}

/// A violated consistency condition of TPC-C.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Violation {
    /// The number of the condition, from 1 to 12.
    pub(crate) condition: u32,
    /// The values of one row that violates the condition.
    pub(crate) example: String,
}

impl Violation {
    /// Formats the numbers of the conditions for a `result` line, such as `1,8` or `none`.
    pub(crate) fn list(violations: &[Self]) -> String {
        let numbers: Vec<String> = violations.iter().map(|violation| violation.condition.to_string()).collect();
        if numbers.is_empty() { "none".to_owned() } else { numbers.join(",") }
    }
}

/// The results of the `txn` workload: transactions compared with puts.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct TxnFindings {
    /// Throughput during the put phases only.
    pub(crate) puts_per_second_alone: f64,
    /// Throughput during the transaction phases only.
    pub(crate) transactions_per_second_alone: f64,
    /// Median transaction latency divided by median put latency.
    pub(crate) p50_ratio: Option<f64>,
    /// The ratio of the mean latencies.
    pub(crate) mean_ratio: Option<f64>,
    /// The ratio of the 99th percentiles.
    pub(crate) p99_ratio: Option<f64>,
    /// CPU time of all nodes per put, in microseconds.
    pub(crate) server_cpu_us_per_put: Option<f64>,
    /// CPU time of all nodes per transaction, in microseconds.
    pub(crate) server_cpu_us_per_transaction: Option<f64>,
}

impl TxnFindings {
    fn line(&self) -> String {
        format!(
            "puts_per_second_alone={:.0} transactions_per_second_alone={:.0} p50_ratio={} mean_ratio={} p99_ratio={} \
             server_cpu_us_per_put={} server_cpu_us_per_transaction={}",
            self.puts_per_second_alone,
            self.transactions_per_second_alone,
            or_dash(self.p50_ratio, 2),
            or_dash(self.mean_ratio, 2),
            or_dash(self.p99_ratio, 2),
            or_dash(self.server_cpu_us_per_put, 2),
            or_dash(self.server_cpu_us_per_transaction, 2),
        )
    }
}

/// The results of the `consistency` workload.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct ConsistencyFindings {
    pub(crate) transactions: u64,
    pub(crate) committed: u64,
    pub(crate) aborted: u64,
    /// Number of transactions whose outcome was ambiguous at first and was then determined by a query or retry.
    pub(crate) unknown_settled: u64,
    /// Number of transactions whose outcome could not be determined.
    pub(crate) unknown: u64,
    pub(crate) anomalies: u64,
    /// Number of register histories for which the linearizability search exceeded its budget.
    pub(crate) undecided: u64,
    /// Files that contain the histories of the rounds with anomalies.
    pub(crate) histories: Vec<PathBuf>,
}

impl ConsistencyFindings {
    /// Returns whether no anomaly was found. Undecided registers are not a failure: killing nodes causes ambiguous
    /// writes, which can make the search too expensive.
    const fn passed(&self) -> bool {
        self.anomalies == 0
    }

    fn line(&self) -> String {
        let Self { transactions, committed, aborted, unknown_settled, unknown, anomalies, undecided, .. } = self;
        format!(
            "transactions={transactions} committed={committed} aborted={aborted} unknown_settled={unknown_settled} \
             unknown={unknown} undecided={undecided} anomalies={anomalies}"
        )
    }
}
