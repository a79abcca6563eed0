//! Compact collections of keys in memory. They reserve each key before they copy it, and their owners
//! account for the rest.

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::Result;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A list of byte strings in one allocation, of less than 4 GiB.
#[derive(Default)]
pub(crate) struct ByteStrings {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl ByteStrings {
    pub(crate) const fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) const fn size_bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<u32>()
    }

    pub(crate) fn push(&mut self, string: &[u8], memory: &mut Reservation) -> Result<()> {
        memory.grow(string.len())?;
        // Doubling would leave up to half of a container's memory unused.
        if self.bytes.capacity() - self.bytes.len() < string.len() {
            self.bytes.reserve_exact(string.len() + (self.bytes.len() / 4).max(128));
        }
        self.bytes.extend_from_slice(string);
        self.ends.push(u32::try_from(self.bytes.len()).expect("a container is full long before it has 4 GiB"));
        Ok(())
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start as usize..self.ends[index] as usize]
    }
}

/// A hash table that numbers distinct keys from 0, in the order of their insertion.
///
/// It uses linear probing. A key's first slot grows with its hash, and a search never wraps around, so the slots are
/// almost sorted by hash. Growing the table therefore accesses memory in sequence, and needs none of the keys.
pub(crate) struct KeyTable {
    seed: u64,
    keys: ByteStrings,
    /// The hash of a key in the upper half and its number plus one in the lower half, or zero.
    slots: Vec<u64>,
    /// The number of slots at which a search can start. The others take the collisions at the end.
    capacity: usize,
}

impl KeyTable {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, keys: ByteStrings::default(), slots: Vec::new(), capacity: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) const fn size_bytes(&self) -> usize {
        self.keys.size_bytes() + self.slots.capacity() * size_of::<u64>()
    }

    pub(crate) fn key(&self, number: usize) -> &[u8] {
        self.keys.get(number)
    }

    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u32 {
        (xxh3_64_with_seed(key, self.seed) >> 32) as u32
    }

    /// Returns the number of `key`.
    #[inline]
    pub(crate) fn get(&self, key: &[u8]) -> Option<usize> {
        self.search(key, self.hash(key)).ok()
    }

    /// Returns the number of `key`, and whether the key is new.
    pub(crate) fn insert(&mut self, key: &[u8], memory: &mut Reservation) -> Result<(usize, bool)> {
        if 3 * self.len() >= 2 * self.capacity {
            self.grow();
        }
        let hash = self.hash(key);
        match self.search(key, hash) {
            Ok(number) => Ok((number, false)),
            Err(position) => {
                self.keys.push(key, memory)?;
                self.fill(position, (u64::from(hash) << 32) | self.len() as u64);
                Ok((self.len() - 1, true))
            }
        }
    }

    /// Returns the number of `key`, or else the position of the free slot for it.
    #[inline]
    fn search(&self, key: &[u8], hash: u32) -> Result<usize, usize> {
        let mut position = scale(hash, self.capacity);
        while let Some(&slot) = self.slots.get(position).filter(|slot| **slot != 0) {
            let (other_hash, number) = unpack(slot);
            if other_hash == hash && self.keys.get(number) == key {
                return Ok(number);
            }
            position += 1;
        }
        Err(position)
    }

    fn fill(&mut self, position: usize, slot: u64) {
        if position == self.slots.len() {
            self.slots.reserve_exact(8);
            self.slots.extend([0; 8]);
        }
        self.slots[position] = slot;
    }

    fn grow(&mut self) {
        self.capacity = (2 * self.capacity).max(16);
        for slot in std::mem::replace(&mut self.slots, vec![0; self.capacity + 8]) {
            if slot != 0 {
                let mut position = scale(unpack(slot).0, self.capacity);
                while self.slots.get(position).is_some_and(|other| *other != 0) {
                    position += 1;
                }
                self.fill(position, slot);
            }
        }
    }

    /// Removes all keys and frees the memory.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.seed);
    }

    /// Removes all keys. Returns them, and their hashes and numbers in the order of the hashes.
    pub(super) fn take_sorted(&mut self) -> (ByteStrings, impl Iterator<Item = (u32, usize)> + use<>) {
        let Self { keys, mut slots, .. } = std::mem::replace(self, Self::new(self.seed));
        slots.split_mut(|slot| *slot == 0).for_each(<[u64]>::sort_unstable);
        slots.retain(|slot| *slot != 0);
        (keys, slots.into_iter().map(unpack))
    }
}

/// Returns the hash and the number of the key in a slot.
const fn unpack(slot: u64) -> (u32, usize) {
    ((slot >> 32) as u32, (slot as u32 - 1) as usize)
}

/// Maps a hash to a number below `count`, keeping the order of hashes.
const fn scale(hash: u32, count: usize) -> usize {
    ((hash as u64 * count as u64) >> 32) as usize
}

/// A Bloom filter of the hashes of a [`KeyTable`]. All bits of a key are in one word, so a test reads one cache line.
pub(crate) struct BloomFilter(Vec<u64>);

impl BloomFilter {
    /// Creates a filter of about `bytes`. With two bytes for each key, under 1 % of the other keys pass.
    pub(crate) fn new(bytes: usize) -> Self {
        Self(vec![0; (bytes / size_of::<u64>()).max(1)])
    }

    pub(crate) const fn size_bytes(&self) -> usize {
        self.0.capacity() * size_of::<u64>()
    }

    fn locate(&self, hash: u32) -> (usize, u64) {
        let mixed = u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bit = |shift: u32| 1_u64 << ((mixed >> shift) & 63);
        (scale(hash, self.0.len()), bit(58) | bit(52) | bit(46) | bit(40))
    }

    pub(crate) fn insert(&mut self, hash: u32) {
        let (word, bits) = self.locate(hash);
        self.0[word] |= bits;
    }

    /// Returns false if `hash` was certainly not inserted.
    pub(crate) fn may_contain(&self, hash: u32) -> bool {
        let (word, bits) = self.locate(hash);
        self.0[word] & bits == bits
    }
}
