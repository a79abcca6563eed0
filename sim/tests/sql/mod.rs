//! SQL on the simulated cluster.

mod cases;
mod harness;
