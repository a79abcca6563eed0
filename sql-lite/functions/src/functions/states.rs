//! The states of one aggregate for a list of groups. They share an allocation, so a group needs none of its own.

use flotilla_sql_types::error::Result;

use super::{Accumulator, Args};
use crate::context::Reservation;

/// The states of the groups, which are numbered from 0. The methods charge each change of their size to `memory`, and
/// fail with SQLSTATE 53200 if it does not fit.
pub trait States: Send {
    /// Gives `group` a state without rows. It must be an existing group, or the one after the last.
    fn start(&mut self, group: usize, memory: &mut Reservation) -> Result<()>;
    /// Adds the arguments of one row to `group`.
    fn add(&mut self, group: usize, args: Args<'_>, memory: &mut Reservation) -> Result<()>;
    /// Returns the state of `group`. The caller must account for any change of its size.
    fn get(&mut self, group: usize) -> &mut dyn Accumulator;
    /// Removes all groups. The caller releases their reservation.
    fn clear(&mut self);
}

/// Returns an empty list of groups, each of which starts with the result of `create`.
pub fn states<T: Accumulator + 'static>(create: fn() -> T) -> Box<dyn States> {
    Box::new(List { create, states: Vec::new() })
}

struct List<T> {
    create: fn() -> T,
    states: Vec<T>,
}

impl<T: Accumulator> States for List<T> {
    fn start(&mut self, group: usize, memory: &mut Reservation) -> Result<()> {
        let state = (self.create)();
        if let Some(old) = self.states.get_mut(group) {
            memory.shrink(old.size_bytes());
            *old = state;
        } else {
            if self.states.len() == self.states.capacity() {
                // Doubling would leave up to half of the memory unused, and that part is not charged.
                self.states.reserve_exact(group / 4 + 1);
            }
            self.states.push(state);
        }
        memory.grow(self.states[group].size_bytes())
    }

    fn add(&mut self, group: usize, args: Args<'_>, memory: &mut Reservation) -> Result<()> {
        let state = &mut self.states[group];
        let before = state.size_bytes();
        state.add(args)?;
        let after = state.size_bytes();
        if after == before {
            return Ok(());
        }
        memory.shrink(before);
        memory.grow(after)
    }

    fn get(&mut self, group: usize) -> &mut dyn Accumulator {
        &mut self.states[group]
    }

    fn clear(&mut self) {
        self.states = Vec::new();
    }
}
