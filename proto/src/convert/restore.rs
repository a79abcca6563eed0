//! Conversions for the operations of a restore job.

use bytes::Bytes;
use flotilla_types::{Command, Key, KeySpan, RestoreOp, RestorePhase};

use super::request::key_in;
use super::{WireError, key_out, required};
use crate::internal as wire;
use crate::internal::restore_step::{Load, Op, Phase, Row, SetPhase, Span};

pub(super) fn step_out(job: u64, op: &RestoreOp) -> wire::RestoreStep {
    let op = match op {
        RestoreOp::SetPhase { key, span, phase, step } => {
            let phase = match phase {
                RestorePhase::Loading => Phase::Loading,
                RestorePhase::Clearing => Phase::Clearing,
                RestorePhase::ReadOnly => Phase::ReadOnly,
                RestorePhase::Ended => Phase::Ended,
            };
            Op::SetPhase(SetPhase { key: key_out(key), span: Some(span_out(span)), phase: phase.into(), step: *step })
        }
        RestoreOp::Load { rows, step } => {
            let row = |(key, value): &(Key, Option<Bytes>)| Row {
                key: key_out(key),
                value: value.clone().unwrap_or_default(),
                is_deleted: value.is_none(),
            };
            Op::Load(Load { rows: rows.iter().map(row).collect(), step: *step })
        }
        RestoreOp::FirstRow(span) => Op::FirstRow(span_out(span)),
        RestoreOp::Clear(span) => Op::Clear(span_out(span)),
    };
    wire::RestoreStep { job_id: job, op: Some(op) }
}

pub(super) fn step_in(step: wire::RestoreStep) -> Result<Command, WireError> {
    let op = match required(step.op, "a restore's operation")? {
        Op::SetPhase(set) => {
            let phase = match set.phase() {
                Phase::Loading => RestorePhase::Loading,
                Phase::Clearing => RestorePhase::Clearing,
                Phase::ReadOnly => RestorePhase::ReadOnly,
                Phase::Ended => RestorePhase::Ended,
                Phase::Unspecified => return Err(WireError::new("a restore has no phase")),
            };
            if set.step > 0 && phase != RestorePhase::Loading {
                return Err(WireError::new("a restore has a step in a phase without steps"));
            }
            RestoreOp::SetPhase {
                key: key_in(set.key)?,
                span: span_in(required(set.span, "a restore's span")?)?,
                phase,
                step: set.step,
            }
        }
        Op::Load(Load { rows, step }) => {
            RestoreOp::Load { rows: rows_in(rows, |value, is_deleted| (!is_deleted).then_some(value))?, step }
        }
        Op::FirstRow(span) => RestoreOp::FirstRow(span_in(span)?),
        Op::Clear(span) => RestoreOp::Clear(span_in(span)?),
    };
    Ok(Command::Restore { job: step.job_id, op })
}

pub(super) fn rows_out(rows: &[(Key, Bytes)]) -> Vec<Row> {
    rows.iter().map(|(key, value)| Row { key: key_out(key), value: value.clone(), is_deleted: false }).collect()
}

/// `value` gets the value of each row, and whether the row is marked as deleted.
pub(super) fn rows_in<T>(rows: Vec<Row>, value: fn(Bytes, bool) -> T) -> Result<Vec<(Key, T)>, WireError> {
    let rows = rows.into_iter().map(|row| Ok((key_in(row.key)?, value(row.value, row.is_deleted))));
    let rows = rows.collect::<Result<Vec<_>, WireError>>()?;
    // A range latches the span from the first key to the last before it looks at the rows.
    if !rows.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(WireError::new("the rows to load are not in ascending key order"));
    }
    Ok(rows)
}

pub(super) fn span_out(span: &KeySpan) -> Span {
    Span { start: key_out(&span.start), end: key_out(&span.end) }
}

pub(super) fn span_in(Span { start, end }: Span) -> Result<KeySpan, WireError> {
    wire::KeySpan { start, end }.try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsorted_and_repeated_rows_are_rejected() {
        for (keys, is_valid) in [([1, 2], true), ([2, 1], false), ([1, 1], false)] {
            let rows = keys.map(|key| (Key::new(vec![0x10, key]), None));
            assert_eq!(
                step_in(step_out(7, &RestoreOp::Load { rows: rows.to_vec(), step: 0 })).is_ok(),
                is_valid,
                "{keys:?}"
            );
        }
    }
}
