//! The stored changes that were read for one watcher, what is known about the rest, and the accounting of their memory.

use flotilla_types::budget::Reservation;
use flotilla_types::{Change, KeySpan, Timestamp};

use super::WatchCursor;
use super::buffer::ChangeBuffer;

/// Maximum memory of a directory, in bytes. That is about 500 parts with short keys.
const DIRECTORY_BYTES_MAX: usize = 64 << 10;

/// The result of one pass over a span: all changes from the watcher's cursor to `end`.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(crate) changes: ChangeBuffer,
    pub(crate) end: WatchCursor,
    pub(crate) remainder: Remainder,
    _memory: Reservation,
}

impl Backlog {
    /// Creates a backlog, and reduces the reservation of its pass to the size of `changes` and `remainder`.
    pub(crate) fn new(changes: ChangeBuffer, end: WatchCursor, remainder: Remainder, mut memory: Reservation) -> Self {
        memory.resize(changes.bytes() + remainder.directory.as_ref().map_or(0, Directory::bytes));
        Self { changes, end, remainder, _memory: memory }
    }
}

/// What a pass tells the next one about the changes that did not fit.
#[derive(Debug, Default)]
pub(crate) struct Remainder {
    /// The number of consecutive passes that have left changes, without those that continued a timestamp.
    pub(crate) passes: u32,
    pub(crate) directory: Option<Directory>,
}

/// Where the changes up to a resolved timestamp are, and how old they are there.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) up_to: Timestamp,
    /// Disjoint and in key order. The keys between them have no changes.
    pub(crate) parts: Vec<Part>,
    pages_per_part: usize,
    bytes_max: usize,
}

/// A span, with the lowest and the highest timestamp of its changes.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) span: KeySpan,
    pub(crate) oldest: Timestamp,
    pub(crate) newest: Timestamp,
    pages: usize,
}

impl Part {
    /// Creates a part that may have changes at any timestamp.
    pub(crate) const fn unknown(span: KeySpan) -> Self {
        Self { span, oldest: Timestamp::ZERO, newest: Timestamp::MAX, pages: 0 }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.span.start.as_bytes().len() + self.span.end.as_bytes().len()
    }

    fn append(&mut self, next: Self) {
        (self.oldest, self.newest) = (self.oldest.min(next.oldest), self.newest.max(next.newest));
        self.pages += next.pages;
        self.span.end = next.span.end;
    }
}

impl Directory {
    /// Creates an empty directory, which takes a small share of the `pass_bytes` of memory that a pass has.
    pub(crate) fn new(up_to: Timestamp, pass_bytes: usize) -> Self {
        Self { up_to, parts: Vec::new(), pages_per_part: 1, bytes_max: DIRECTORY_BYTES_MAX.min(pass_bytes / 8) }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.parts.iter().map(Part::bytes).sum()
    }

    /// Adds the next page of a scan in key order. Merges the parts in pairs whenever they need too much memory.
    pub(crate) fn add_page(&mut self, changes: &[Change]) {
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else { return };
        let times = changes.iter().map(|change| change.timestamp);
        self.push(Part {
            span: KeySpan { start: first.key.detached(), end: last.key.next() },
            oldest: times.clone().fold(Timestamp::MAX, Timestamp::min),
            newest: times.fold(Timestamp::ZERO, Timestamp::max),
            pages: 1,
        });
        while self.parts.len() > 1 && self.bytes() > self.bytes_max {
            self.pages_per_part *= 2;
            std::mem::take(&mut self.parts).into_iter().for_each(|part| self.push(part));
        }
    }

    fn push(&mut self, part: Part) {
        match self.parts.last_mut() {
            // Two pages can have versions of the same key.
            Some(last) if last.pages < self.pages_per_part || part.span.start < last.span.end => last.append(part),
            _ => self.parts.push(part),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Key, RequestId};

    use super::*;

    fn change(key: u32, wall: u32) -> Change {
        let (key, timestamp) = (Key::new(key.to_be_bytes().to_vec()), Timestamp::from_wall(u64::from(wall)));
        Change { key, value: None, timestamp, writer: RequestId([0; 16]) }
    }

    #[test]
    fn a_directory_of_appended_keys_stays_small_and_has_one_part_for_each_timestamp() {
        let changes: Vec<_> = (1..=10_000).map(|number| change(number, number)).collect();
        let mut directory = Directory::new(Timestamp::MAX, 64 << 10);
        changes.chunks(10).for_each(|page| directory.add_page(page));
        assert!(directory.bytes() <= 8 << 10 && directory.parts.len() > 16, "{directory:?}");
        for change in &changes {
            let has_time = |part: &&Part| (part.oldest..=part.newest).contains(&change.timestamp);
            let parts: Vec<_> = directory.parts.iter().filter(has_time).collect();
            assert!(matches!(parts[..], [part] if part.span.contains(&change.key) && part.pages <= 64), "{parts:?}");
        }
    }

    #[test]
    fn the_versions_of_one_key_are_in_one_part() {
        let mut directory = Directory::new(Timestamp::MAX, 1 << 20);
        directory.add_page(&[change(1, 5), change(2, 9)]);
        directory.add_page(&[]);
        directory.add_page(&[change(2, 3)]);
        directory.add_page(&[change(3, 4)]);
        let times: Vec<_> = directory.parts.iter().map(|part| (part.oldest.wall, part.newest.wall)).collect();
        assert_eq!(times, [(3, 9), (4, 4)]);
    }
}
