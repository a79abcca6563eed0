//! Tests of gateways in front of real nodes.

mod cluster;
mod relay;
mod single_node;
mod sql;
mod table_watch;
