//! SQL on the simulated cluster.

mod cases;
mod concurrency;
mod harness;
