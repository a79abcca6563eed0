//! Measures the size and load of ranges, and finds the keys at which to split them (docs/design/durability.md,
//! "Automatic splits").
//!
//! A store only measures and advises. The placement driver polls for the results, decides, and sends the split command.
//! Nothing here is replicated or persisted, and nothing here wakes a sleeping range.
//!
//! | module | contents | kept by |
//! |---|---|---|
//! | `size` | the running estimate of a range's size | every replica |
//! | [`measure`] | the scan that corrects the estimate and finds split keys | a background thread |
//! | `load` | request and byte rates | the leader, and holders of read leases |
//! | `sampler` | a sample of the requests, and the key that divides them | the leader of a busy range |
//! | `leader` | when to scan and to sample, the resulting advice, and backpressure | the leader |
//! | `changes` | the reports that the driver fetches, ordered by their last change | the store |

pub(crate) mod changes;
pub(crate) mod leader;
pub(crate) mod load;
pub mod measure;
mod sampler;
pub(crate) mod size;
mod split_key;
