//! Tests of gateways in front of real nodes.

mod cluster;
mod cut_off;
mod relay;
mod single_node;
mod sql;
mod table_watch;
