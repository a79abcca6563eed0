//! Logical replication. Each check names its invariant of docs/design/logical-replication.md.

mod consumer;
mod random;
mod slots;
mod streams;
mod subscriber;
