//! STUB
#![allow(unused_variables, unused_imports)]
