//! Tests of the key-value API on a real node.

mod api;
mod bulk_connection;
mod bulk_load;
mod protect;
mod slow_links;
mod stalls;
mod streams;
mod txns;
