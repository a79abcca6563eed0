//! Produces the messages of a stream, one *round* after another.
//!
//! A round is an interval of whole, resolved ticks. Its changes are collected and sorted before the first is sent. It
//! is normally the second since the last round. For a backlog it is as long as the temporary files allow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_exec::catalog::keys;
use flotilla_sql_functions::context::{Subject, WorkMeter};
use flotilla_sql_types::error::{Result, SqlState};
use flotilla_sql_types::schema::{Oid, Privilege, Snapshot, SnapshotIdentity};
use flotilla_system::auth;
use flotilla_types::{SafetyRule, Timestamp};

use crate::collect::Collector;
use crate::encode::{Batch, Round, SentRelations};
use crate::feed::Feed;
use crate::record::Records;
use crate::schemas::{Schema, Subscription, check_values_are_kept, rows_span};
use crate::tick::{Tick, micros};
use crate::{Consumer, deadline};

/// The size of the changes at which a round of several ticks is shortened, in bytes.
const ROUND_BYTES_MAX: u64 = 512 << 20;
/// The number of schema changes after which a round ends, and the size of their descriptors in bytes. These stay in
/// memory that all sessions share, for as long as the client takes to read the round.
const SCHEMA_CHANGES_MAX: usize = 256;
const DESCRIPTOR_BYTES_MAX: usize = 512 << 10;
/// Minimum time between the starts of two rounds.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);

pub(crate) struct Publisher {
    consumer: Consumer,
    subscription: Subscription,
    feed: Feed,
    /// The last tick whose messages have all been returned.
    position: Tick,
    /// The catalog of the last round, unless that had a schema change.
    schema: Option<Schema>,
    round: Option<Round>,
    /// Maximum length of the next round. It is halved when a round is too large, and doubles otherwise.
    length_max: Duration,
    /// The earliest start of the next round, on the monotonic clock.
    next_round: Duration,
    sent: SentRelations,
    /// The versions of the catalog and of the roles for which the privileges were last checked.
    authorized: Option<(SnapshotIdentity, u64)>,
    /// The published tables that have been dropped since the round, each in a catalog with its last privileges, and the
    /// time of that.
    dropped: BTreeMap<Oid, (Snapshot, Timestamp)>,
    /// The version of the catalog for which that is complete.
    searched: Option<SnapshotIdentity>,
}

impl Publisher {
    /// Prepares to send the changes after the tick `position`. Fails unless the user may read the publications' tables.
    pub(crate) async fn new(
        mut consumer: Consumer,
        slot: &str,
        publications: BTreeSet<String>,
        position: Tick,
    ) -> Result<Self> {
        // The publisher is not polled while its client does not read, and would then block its user's statements.
        consumer.env.work = WorkMeter::default();
        let current = consumer.catalog.current(deadline(&consumer.router)).await?;
        let find = |catalogs: &[&Snapshot]| Subscription::new(consumer.env.database, publications.clone(), catalogs);
        let subscription = match find(&[&current]) {
            // A publication that has been dropped still has its earlier changes.
            Err(_) if position.end() < consumer.router.clock().physical() => {
                find(&[&current, &consumer.catalog.snapshot_at(position.end(), deadline(&consumer.router)).await?])?
            }
            found => found?,
        };
        let mut publisher = Self {
            subscription,
            feed: Feed::new(consumer.router.clone(), slot),
            consumer,
            position,
            schema: None,
            round: None,
            length_max: Duration::MAX,
            next_round: Duration::ZERO,
            sent: SentRelations::new(),
            authorized: None,
            dropped: BTreeMap::new(),
            searched: None,
        };
        publisher.authorize().await.map(|_| publisher)
    }

    /// Returns the next messages. On idle tables, a batch without messages advances the position about once a second.
    /// After an error, or if the future was dropped, the publisher must not be used again.
    pub(crate) async fn next(&mut self) -> Result<Batch> {
        let mut round = match self.round.take() {
            Some(round) => round,
            None => self.begin_round().await?,
        };
        let (current, roles) = self.authorize().await?;
        self.find_dropped(&round, &current).await?;
        let (consumer, time) = (&self.consumer, micros(self.consumer.router.clock().physical()));
        let authorize = |schema: &Schema, id| match (current.table(id), self.dropped.get(&id)) {
            (None, Some((last, at))) => check_table(consumer, last, Some(*at), &roles, id),
            // The node's cache does not have the table yet.
            (None, None) => check_table(consumer, &schema.env.snapshot, Some(schema.from), &roles, id),
            (Some(_), _) => check_table(consumer, &current, None, &roles, id),
        };
        let mut batch = Batch { position: self.position, time, ..Batch::default() };
        if !round.fill(&mut batch, &mut self.sent, &authorize).await? {
            self.round = Some(round);
        }
        self.position = batch.position;
        Ok(batch)
    }

    /// Checks that the user may read all tables that are published now. Returns the current catalog and roles.
    async fn authorize(&mut self) -> Result<(Snapshot, Arc<auth::Catalog>)> {
        let consumer = &self.consumer;
        let (current, roles) = (consumer.catalog.current(deadline(&consumer.router)).await?, (consumer.roles)());
        let versions = Some((current.identity().clone(), roles.version()));
        if self.authorized != versions {
            consumer.check_privilege()?;
            let tables = self.subscription.tables(&current);
            tables.keys().try_for_each(|id| check_table(consumer, &current, None, &roles, *id))?;
            self.authorized = versions;
        }
        Ok((current, roles))
    }

    /// Adds the tables of `round` that `current` lacks to `self.dropped`.
    async fn find_dropped(&mut self, round: &Round, current: &Snapshot) -> Result<()> {
        let identity = Some(current.identity().clone());
        if std::mem::replace(&mut self.searched, identity.clone()) == identity {
            return Ok(());
        }
        let is_new = |id: &Oid| current.table(*id).is_none() && !self.dropped.contains_key(id);
        let ids: BTreeSet<_> =
            round.schemas.iter().flat_map(|it| it.published.keys().copied()).filter(is_new).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let Consumer { catalog, router, .. } = &self.consumer;
        let (present, mut last) = (catalog.present(deadline(router)).await?, BTreeMap::new());
        let mut history = catalog.history(&Vec::from_iter(ids), round.schemas[0].from, deadline(router)).await?;
        while let Some(at) = history.next_change(present).await? {
            for (id, descriptor) in history.take(at)? {
                if let Some(descriptor) = descriptor {
                    last.insert(id, descriptor);
                } else if let Some(schema) = round.schemas.iter().rfind(|schema| schema.table(id).is_some()) {
                    let mut snapshot = schema.env.snapshot.clone();
                    last.remove(&id).into_iter().for_each(|descriptor| snapshot.insert(descriptor));
                    self.dropped.insert(id, (snapshot, at));
                }
            }
        }
        Ok(())
    }

    fn schema(&self, snapshot: Snapshot, from: Timestamp) -> Schema {
        let published = Arc::new(self.subscription.tables(&snapshot));
        Schema { from, env: self.consumer.env.with(|env| env.snapshot = snapshot), published }
    }

    async fn begin_round(&mut self) -> Result<Round> {
        let clock = Arc::clone(self.consumer.router.clock());
        clock.sleep(self.next_round.saturating_sub(clock.mono())).await;
        self.next_round = clock.mono() + ROUND_INTERVAL_MIN;
        let after = self.position.end();
        let first = match self.schema.take() {
            Some(schema) => Schema { from: after, ..schema },
            None => {
                // A new slot starts in the future.
                clock.sleep(after.since(clock.physical())).await;
                self.schema(self.consumer.catalog.snapshot_at(after, deadline(&self.consumer.router)).await?, after)
            }
        };
        let tables = first.published.keys().filter_map(|id| first.table(*id));
        let spans = tables.map(|table| rows_span(table)).chain([keys::descriptors()]).collect();
        let next = Tick::of(after.next());
        let resolved = self.feed.resolve(spans, after, next.end()).await;
        let limit = after.plus(resolved.since(after).min(self.length_max));
        let mut end = Tick::completed_at(limit).max(next);
        let mut schemas = self.read_schemas(first, &mut end).await?;
        let records = loop {
            let bytes_max = if end == next { u64::MAX } else { ROUND_BYTES_MAX };
            let (router, records) = (&self.consumer.router, Records::new(&self.consumer.env));
            let collector = Collector { router, schemas: &schemas, up_to: end.end(), records, bytes_max };
            let too_large = [SqlState::CONFIGURATION_LIMIT_EXCEEDED, SqlState::DISK_FULL];
            match async { collector.run(&mut self.feed).await?.sort().await }.await {
                Err(error) if end > next && too_large.contains(&error.state) => {
                    end = self.position.halfway_to(end);
                    self.length_max = end.end().since(after) / 2;
                    schemas.retain(|schema| schema.from <= end.end());
                }
                result => break result?,
            }
        };
        self.length_max = self.length_max.saturating_mul(2);
        // After a change, the catalog is read again, so that it shares the memory of the node's cache.
        self.schema = schemas.first().filter(|_| schemas.len() == 1).cloned();
        self.dropped.retain(|id, _| schemas[0].table(*id).is_some());
        self.searched = None;
        if let [_, .., last] = &schemas[..] {
            self.sent.retain(|id, _| last.published.contains_key(id));
        }
        Ok(Round::new(schemas, records, end))
    }

    /// Returns `first`, and the versions of the catalog after it up to `end`. Lowers `end` if they are too many, or to
    /// stop before a change that the stream cannot pass. Fails if that change is in the first tick.
    async fn read_schemas(&mut self, first: Schema, end: &mut Tick) -> Result<Vec<Schema>> {
        let mut versions = self.feed.read(keys::descriptors(), first.from, end.end());
        let mut changed = BTreeMap::<Timestamp, Vec<Oid>>::new();
        while let Some(changes) = versions.next().await? {
            changes.iter().for_each(|it| changed.entry(it.timestamp).or_default().extend(keys::id_of(&it.key)));
            *end = changed.keys().nth(SCHEMA_CHANGES_MAX).map_or(*end, |last| Tick::of(*last).min(*end));
            changed.retain(|at, _| *at <= end.end());
        }
        let (Consumer { catalog, router, .. }, mut schemas) = (&self.consumer, vec![first]);
        let mut bytes = 0;
        for (at, ids) in changed.into_iter().filter(|_| router.follows(SafetyRule::PublishSchemaOfChange)) {
            if at > end.end() {
                break;
            }
            let before = &schemas[schemas.len() - 1];
            let read = catalog.snapshot_after(&before.env.snapshot, &ids, at, deadline(router)).await;
            let checked = read.map(|snapshot| self.schema(snapshot, at)).and_then(|after| {
                self.subscription.check_kept(before, &after)?;
                check_values_are_kept(before, &after).map(|()| after)
            });
            match checked {
                Ok(schema) => {
                    bytes += ids
                        .iter()
                        .filter_map(|id| schema.env.snapshot.get(*id))
                        .map(|it| it.size_bytes())
                        .sum::<usize>();
                    if bytes > DESCRIPTOR_BYTES_MAX {
                        *end = Tick::of(at);
                    }
                    schemas.push(schema);
                }
                Err(error) => {
                    *end = Tick::of(at).previous();
                    schemas.retain(|schema| schema.from <= end.end());
                    return if *end > self.position { Ok(schemas) } else { Err(error) };
                }
            }
        }
        Ok(schemas)
    }
}

/// Checks that the user may read the table `id` of `snapshot`, which is current unless it is `as_of` a timestamp.
fn check_table(
    consumer: &Consumer,
    snapshot: &Snapshot,
    as_of: Option<Timestamp>,
    roles: &auth::Catalog,
    id: Oid,
) -> Result<()> {
    let (user, database) = (&*consumer.env.user, consumer.env.database);
    let database_owner = snapshot.get(database).map(|found| found.header().owner.as_str());
    let subject = Subject { roles, user, as_of, database, database_owner };
    let schema = snapshot.table(id).map_or(Oid::NONE, |table| table.header.parent);
    for (id, privilege) in [(database, Privilege::Connect), (schema, Privilege::Usage), (id, Privilege::Select)] {
        let checked = snapshot.get(id).map_or(Ok(()), |object| subject.check(object, privilege));
        checked.map_err(|error| {
            error.with_hint("A stream needs SELECT on all published tables, or the role pg_read_all_data.")
        })?;
    }
    Ok(())
}
