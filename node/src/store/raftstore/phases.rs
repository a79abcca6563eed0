//! Turns the phases that the raftstore reports for a sampled request into spans.

use flotilla_kv::{ChildKind, SharedSpan};
use flotilla_range::event::Phase;
use flotilla_types::TxnId;

/// The spans of one sampled request in the raftstore.
pub(crate) struct PhaseSpans {
    request: SharedSpan,
    lock_wait: PhaseSpan,
    consensus: PhaseSpan,
}

#[derive(Default)]
struct PhaseSpan {
    /// How much more often the phase has begun than ended. An iteration orders its effects by their kind, so it may
    /// report the beginning of a wait before the end of the previous one. The two then share a span.
    depth: i32,
    span: Option<SharedSpan>,
}

impl PhaseSpans {
    pub(crate) fn new(request: SharedSpan) -> Self {
        Self { request, lock_wait: PhaseSpan::default(), consensus: PhaseSpan::default() }
    }

    pub(crate) fn begin(&mut self, phase: Phase, blocker: Option<TxnId>) {
        let (name, open) = match phase {
            Phase::LockWait => ("lock_wait", &mut self.lock_wait),
            Phase::Consensus => ("consensus", &mut self.consensus),
        };
        open.depth += 1;
        if open.depth == 1 {
            open.span = self.request.child(name, ChildKind::Internal);
        }
        if let Some((span, blocker)) = open.span.as_ref().zip(blocker) {
            span.set_text("flotilla.blocker.txn.id", &blocker.to_string());
        }
    }

    pub(crate) fn end(&mut self, phase: Phase) {
        let open = match phase {
            Phase::LockWait => &mut self.lock_wait,
            Phase::Consensus => &mut self.consensus,
        };
        open.depth -= 1;
        if let Some(span) = open.span.take_if(|_| open.depth == 0) {
            span.finish(None);
        }
    }

    /// Ends the phases that the reply has cut short, with the class of its error.
    pub(crate) fn finish(self, error: Option<&str>) {
        [self.lock_wait, self.consensus].into_iter().filter_map(|open| open.span).for_each(|span| span.finish(error));
    }
}
