//! Finds dependency cycles and classifies them by the types of their edges.
//!
//! Every cycle lies within a strongly connected component. For each phenomenon, the search computes the components of
//! the subgraph with the permitted edge types and looks only inside them. It reports the shortest cycle of each
//! component, because a person has to read the report.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use petgraph::algo::{is_cyclic_directed, tarjan_scc};
use petgraph::graphmap::DiGraphMap;

use super::graph::{Dependency, Graph};
use super::model::{Finding, Phenomenon};

/// The shape of the cycles that constitute one phenomenon.
struct Search {
    phenomenon: Phenomenon,
    /// Matches the cycle's first edge, which determines the phenomenon.
    first: fn(Dependency) -> bool,
    /// Matches the remaining edges.
    rest: fn(Dependency) -> bool,
    /// Whether the cycle must not contain two adjacent anti-dependencies.
    nonadjacent: bool,
}

const fn writes_or_reads(edge: Dependency) -> bool {
    matches!(edge, Dependency::WriteWrite | Dependency::WriteRead)
}

const fn is_anti_dependency(edge: Dependency) -> bool {
    matches!(edge, Dependency::ReadWrite | Dependency::PredicateReadWrite)
}

/// Ordered from most to least specific. A cycle is reported only under the first search that finds it.
const SEARCHES: [Search; 7] = [
    Search {
        phenomenon: Phenomenon::DirtyWrite,
        first: |edge| matches!(edge, Dependency::WriteWrite),
        rest: |edge| matches!(edge, Dependency::WriteWrite),
        nonadjacent: false,
    },
    Search {
        phenomenon: Phenomenon::Circular,
        first: |edge| matches!(edge, Dependency::WriteRead),
        rest: writes_or_reads,
        nonadjacent: false,
    },
    Search { phenomenon: Phenomenon::ReadSkew, first: is_anti_dependency, rest: writes_or_reads, nonadjacent: true },
    Search {
        phenomenon: Phenomenon::LongFork,
        first: is_anti_dependency,
        rest: |edge| !matches!(edge, Dependency::RealTime),
        nonadjacent: true,
    },
    Search {
        phenomenon: Phenomenon::WriteSkew,
        first: |edge| matches!(edge, Dependency::ReadWrite),
        rest: |edge| !matches!(edge, Dependency::RealTime | Dependency::PredicateReadWrite),
        nonadjacent: false,
    },
    Search {
        phenomenon: Phenomenon::PredicateSkew,
        first: |edge| matches!(edge, Dependency::PredicateReadWrite),
        rest: |edge| !matches!(edge, Dependency::RealTime),
        nonadjacent: false,
    },
    Search {
        phenomenon: Phenomenon::RealTime,
        first: |edge| matches!(edge, Dependency::RealTime),
        rest: |_| true,
        nonadjacent: false,
    },
];

/// Returns the shortest cycle per component for each wanted phenomenon. Skips a cycle if the same set of transactions
/// was already reported under a more specific phenomenon.
pub(super) fn cycles(graph: &Graph, wanted: impl Fn(Phenomenon) -> bool) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    let mut reported: Vec<HashSet<usize>> = Vec::new();
    for search in SEARCHES.iter().filter(|search| wanted(search.phenomenon)) {
        for component in components(graph, search) {
            let members: HashSet<usize> = component.iter().copied().collect();
            if search.nonadjacent && !violates_snapshot_isolation(graph, &members) {
                continue;
            }
            let Some(cycle) = shortest(graph, &component, &members, search, &reported) else { continue };
            reported.push(cycle.iter().map(|(index, _)| *index).collect());
            findings.push(Finding {
                phenomenon: search.phenomenon,
                transactions: cycle.iter().map(|(index, _)| *index).collect(),
                explanation: graph.describe(&cycle),
            });
        }
    }
    findings
}

fn components(graph: &Graph, search: &Search) -> Vec<Vec<usize>> {
    let mut edges = DiGraphMap::<usize, ()>::new();
    for (from, successors) in graph.successors.iter().enumerate() {
        let walked =
            |kinds: &BTreeSet<Dependency>| kinds.iter().any(|edge| (search.first)(*edge) || (search.rest)(*edge));
        for (to, _) in successors.iter().filter(|(_, kinds)| walked(kinds)) {
            edges.add_edge(from, *to, ());
        }
    }
    let mut components: Vec<Vec<usize>> = tarjan_scc(&edges).into_iter().filter(|members| members.len() > 1).collect();
    components.iter_mut().for_each(|members| members.sort_unstable());
    components.sort_unstable();
    components
}

/// Returns whether `members` contain a cycle without adjacent anti-dependencies, which snapshot isolation forbids.
///
/// This is a fast filter before the search for the shortest cycle: valid snapshot histories contain many other cycles.
/// It composes each dependency with an optional following anti-dependency, and tests that relation for cycles (Cerone
/// and Gotsman, "Analysing Snapshot Isolation", 2016).
fn violates_snapshot_isolation(graph: &Graph, members: &HashSet<usize>) -> bool {
    let steps = |from: usize, walks: fn(Dependency) -> bool| {
        let successors = graph.successors[from].iter().filter(move |(_, kinds)| kinds.iter().any(|edge| walks(*edge)));
        successors.map(|(to, _)| *to).filter(|to| members.contains(to))
    };
    let mut joined = DiGraphMap::<usize, ()>::new();
    for from in members.iter().copied() {
        for to in steps(from, writes_or_reads) {
            joined.add_edge(from, to, ());
            for anti_dependency in steps(to, is_anti_dependency) {
                joined.add_edge(from, anti_dependency, ());
            }
        }
    }
    is_cyclic_directed(&joined)
}

/// Returns the shortest cycle that matches `search` and whose set of transactions is not in `reported`.
fn shortest(
    graph: &Graph,
    component: &[usize],
    members: &HashSet<usize>,
    search: &Search,
    reported: &[HashSet<usize>],
) -> Option<Vec<(usize, Dependency)>> {
    let mut best: Option<Vec<(usize, Dependency)>> = None;
    for from in component {
        for (to, kinds) in &graph.successors[*from] {
            let Some(edge) = kinds.iter().copied().find(|edge| members.contains(to) && (search.first)(*edge)) else {
                continue;
            };
            let Some(back) = path(graph, members, *to, *from, search, is_anti_dependency(edge)) else { continue };
            let cycle: Vec<_> = [(*from, edge)].into_iter().chain(back).collect();
            let same = |names: &HashSet<usize>| {
                names.len() == cycle.len() && cycle.iter().all(|(index, _)| names.contains(index))
            };
            if !reported.iter().any(same) && best.as_ref().is_none_or(|best| cycle.len() < best.len()) {
                best = Some(cycle);
            }
        }
    }
    best
}

/// A search state: a transaction, and whether the path reached it through an anti-dependency.
type State = (usize, bool);

/// Finds the shortest path from `from` to `to` by breadth-first search.
fn path(
    graph: &Graph,
    members: &HashSet<usize>,
    from: usize,
    to: usize,
    search: &Search,
    starts_with_anti_dependency: bool,
) -> Option<Vec<(usize, Dependency)>> {
    let mut parents: HashMap<State, (State, Dependency)> = HashMap::new();
    let start = (from, search.nonadjacent && starts_with_anti_dependency);
    let mut queue = VecDeque::from([start]);
    let mut visited = HashSet::from([start]);
    while let Some(state) = queue.pop_front() {
        for (next, kinds) in &graph.successors[state.0] {
            for edge in kinds.iter().copied().filter(|edge| members.contains(next) && (search.rest)(*edge)) {
                let anti_dependency = search.nonadjacent && is_anti_dependency(edge);
                // The last edge is adjacent to the cycle's first edge, which may also be an anti-dependency.
                if anti_dependency && (state.1 || (*next == to && starts_with_anti_dependency)) {
                    continue;
                }
                let reached = (*next, anti_dependency);
                if !visited.insert(reached) {
                    continue;
                }
                parents.insert(reached, (state, edge));
                if *next == to {
                    return Some(walk_back(&parents, start, reached));
                }
                queue.push_back(reached);
            }
        }
    }
    None
}

fn walk_back(parents: &HashMap<State, (State, Dependency)>, start: State, end: State) -> Vec<(usize, Dependency)> {
    let mut steps = Vec::new();
    let mut state = end;
    while state != start {
        let Some((before, edge)) = parents.get(&state) else { break };
        steps.push((before.0, *edge));
        state = *before;
    }
    steps.reverse();
    steps
}
