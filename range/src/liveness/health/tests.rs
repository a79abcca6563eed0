use super::*;

const MS: Duration = Duration::from_millis(1);
const STEP: Duration = Duration::from_millis(10);

/// The faults of one store.
#[derive(Clone, Copy, Default)]
struct Faults {
    is_down: bool,
    is_draining: bool,
    hung_since: Option<Duration>,
    /// The process runs for the first number of milliseconds in each period of the second.
    duty: Option<(u128, u128)>,
    /// Added to every round trip, and to every other one.
    latency: Duration,
    jitter: Duration,
    backlog: u8,
}

/// Stores that exchange a report and a round trip every 150 ms.
struct Stores {
    watches: Vec<HealthWatch>,
    faults: Vec<Faults>,
    mono: Duration,
}

impl Stores {
    fn new(count: usize) -> Self {
        Self::with(vec![Faults::default(); count])
    }

    fn with(faults: Vec<Faults>) -> Self {
        let watches = faults.iter().map(|_| HealthWatch::default()).collect();
        let mut stores = Self { watches, faults, mono: Duration::ZERO };
        stores.run(5);
        stores
    }

    fn step(&mut self) {
        self.mono += STEP;
        let (mono, millis, count) = (self.mono, self.mono.as_millis(), self.watches.len());
        let id = |index: usize| StoreId(index as u64);
        for (index, faults) in self.faults.iter().enumerate().filter(|(_, faults)| !faults.is_down) {
            let others = (0..count).filter(|other| *other != index);
            let watch = &mut self.watches[index];
            watch.local.file_delay = faults.hung_since.map_or(Duration::ZERO, |since| mono - since);
            watch.local.backlog = faults.backlog;
            watch.local.is_ready = !faults.is_draining && !watch.verdict().is_out_of_service;
            if faults.duty.is_none_or(|(runs, period)| millis % period < runs) && mono >= watch.next_check() {
                let now = Timestamp::from_wall(millis as u64 * 100 + index as u64);
                watch.check(&others.clone().map(id).collect(), None, MS * 3000, (now, mono));
            }
            for other in others.filter(|_| millis % 150 == 0) {
                let link = |faults: &Faults| faults.latency + faults.jitter * u32::from(millis % 300 == 0);
                let report = self.watches[index].report_for(id(other));
                self.watches[other].record_report(id(index), 1, Some(report), mono);
                self.watches[other].record_round_trip(id(index), link(faults) + link(&self.faults[other]), mono);
            }
        }
    }

    /// Runs for `seconds`, and returns the stores that were out of service at any time.
    fn run(&mut self, seconds: u32) -> Vec<usize> {
        let mut out = BTreeSet::new();
        for _ in 0..seconds * 100 {
            self.step();
            out.extend(self.out());
        }
        out.into_iter().collect()
    }

    fn out(&self) -> Vec<usize> {
        (0..self.watches.len()).filter(|index| self.watches[*index].verdict().is_out_of_service).collect()
    }

    fn hang(&mut self, index: usize) {
        self.faults[index].hung_since = Some(self.mono);
    }
}

#[test]
fn store_with_a_fault_leaves_and_returns() {
    let healthy = Faults::default();
    let starved = |duty| (Faults { duty: Some(duty), ..healthy }, HealthProblem::Starved, 15);
    let cases = [
        (Faults { hung_since: Some(MS * 5000), ..healthy }, HealthProblem::FileHung, 5),
        (Faults { jitter: MS * 400, ..healthy }, HealthProblem::LateResponses, 15),
        (Faults { latency: MS * 200, ..healthy }, HealthProblem::LateResponses, 15),
        (Faults { backlog: 85, ..healthy }, HealthProblem::EngineBacklog, 10),
        starved((20, 300)),
        starved((10, 150)),
        starved((10, 100)),
        starved((1000, 2000)),
    ];
    for (case, (faults, problem, seconds)) in cases.into_iter().enumerate() {
        let mut stores = Stores::new(3);
        stores.faults[1] = faults;
        assert_eq!(stores.run(seconds), [1], "case {case}");
        for _ in 0..6000 {
            stores.step();
            assert_eq!((stores.out(), stores.watches[1].verdict().problem), (vec![1], Some(problem)), "case {case}");
        }
        stores.faults[1] = healthy;
        stores.run(16);
        assert_eq!(stores.watches[1].verdict(), HealthVerdict::default(), "case {case}");
    }
}

#[test]
fn fault_of_all_stores_takes_none_out_of_service() {
    for count in [1, 2, 3, 5] {
        let mut stores = Stores::new(count);
        stores.faults.fill(Faults { duty: Some((20, 300)), jitter: MS * 400, backlog: 85, ..Faults::default() });
        assert!(stores.run(60).is_empty());
        assert_eq!(stores.watches[0].verdict().problem, None);
        (0..count).for_each(|index| stores.hang(index));
        assert!(stores.run(60).is_empty());
        assert_eq!(stores.watches[0].verdict().problem, Some(HealthProblem::FileHung));
    }
}

#[test]
fn wan_and_a_single_pause_are_no_problem() {
    let distant = Faults { latency: MS * 600, jitter: MS * 400, ..Faults::default() };
    let mut stores = Stores::with(vec![distant, Faults::default(), Faults::default()]);
    assert!(stores.run(30).is_empty());
    stores.faults[0].duty = Some((0, 1));
    stores.run(20);
    stores.faults[0].duty = None;
    assert!(stores.run(30).is_empty());
}

#[test]
fn late_responses_need_two_near_peers() {
    for (near, late) in [(2, vec![]), (3, vec![0])] {
        let latency = |index| if index < near { Duration::ZERO } else { MS * 50 };
        let mut stores =
            Stores::with((0..5).map(|index| Faults { latency: latency(index), ..Faults::default() }).collect());
        stores.faults[0].latency = MS * 200;
        assert_eq!(stores.run(30), late);
    }
}

#[test]
fn majority_and_one_ready_node_stay_in_service() {
    let mut stores = Stores::new(3);
    stores.hang(0);
    assert_eq!(stores.run(10), [0]);
    stores.faults[1].duty = Some((20, 300));
    assert_eq!(stores.run(30), [0], "a second store must stay");
    assert_eq!(stores.watches[1].verdict().problem, Some(HealthProblem::Starved));
    stores.faults[1] = Faults { is_down: true, ..Faults::default() };
    stores.run(4);
    assert!(stores.out().is_empty(), "the hung store is needed for a majority");

    let mut stores = Stores::new(3);
    (stores.faults[1].is_draining, stores.faults[2].is_draining) = (true, true);
    stores.hang(0);
    assert!(stores.run(30).is_empty(), "the hung store has the last ready node");
}

#[test]
fn stalled_raftstore_leaves_only_while_its_peers_keep_reporting() {
    for (silence, is_out) in [(MS * 200, true), (MS * 1100, false)] {
        let mut stores = Stores::new(3);
        let (peers, stall) = ([1, 2].map(StoreId).into(), Some(HealthProblem::RaftStoreStalled));
        stores.watches[0].check(&peers, stall, MS * 3000, (Timestamp::from_wall(1), stores.mono + silence));
        assert_eq!(stores.watches[0].verdict(), HealthVerdict { problem: stall, is_out_of_service: is_out });
    }
}

#[test]
fn of_stores_that_leave_at_once_the_last_returns() {
    let report = |since: Option<u64>| HealthReport {
        is_ready: since.is_none(),
        out_of_service_since: since.map(Timestamp::from_wall),
        ..HealthReport::default()
    };
    assert!(is_dispensable(Timestamp::from_wall(1), &[report(Some(2)), report(None)], 2));
    assert!(!is_dispensable(Timestamp::from_wall(2), &[report(Some(1)), report(None)], 2));
}

#[test]
fn store_that_is_slow_only_under_load_returns_less_and_less_often() {
    let mut stores = Stores::new(3);
    let mut returns = Vec::new();
    for _ in 0..70_000 {
        let was_out = !stores.out().is_empty();
        stores.faults[0].duty = (!was_out).then_some((20, 300));
        stores.step();
        returns.extend((was_out && stores.out().is_empty()).then_some(stores.mono.as_secs()));
    }
    assert!((4..=6).contains(&returns.len()), "returned after {returns:?} s");
}
