//! `CREATE SEQUENCE` and `ALTER SEQUENCE`, and the sequences of serial and identity columns.
//!
//! A counter is not transactional. A restart therefore switches to a new counter, which starts at `Sequence::first`,
//! and a rollback returns to the old one. Other changes keep the counter, because sessions that still use the old
//! descriptor draw values from it until the commit.

use std::sync::Arc;

use flotilla_sql_exec::catalog::{LockMode, sequence_state};
use flotilla_sql_planner::introspection::resolve_type;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    ColumnId, Descriptor, Header, Oid, Privilege, Sequence, SequenceOwner, Snapshot, Table,
};
use flotilla_sql_types::value::{DefaultFormat, Type, from_text};
use pg_query::protobuf::{AlterSeqStmt, CreateSeqStmt, DefElem, ObjectType};
use pg_query::{Node, NodeEnum};

use super::editor::Editor;
use super::tree::{self, required};
use super::{names, table};

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreateSeqStmt) -> Result<()> {
    let name = required(&statement.sequence)?;
    let Some(header) = editor.new_relation(name, statement.if_not_exists).await? else { return Ok(()) };
    define(editor, header, Type::INT8, None, name.relpersistence == "u", &tree::options(&statement.options)?).await
}

/// Creates the sequence of a serial or identity column.
pub(super) async fn create_for_column(
    editor: &mut Editor<'_>,
    table: &Table,
    position: usize,
    options: &[Node],
) -> Result<Oid> {
    editor.check_privilege(table.header.parent, Privilege::Create)?;
    let (column, mut options) = (&table.columns[position], tree::options(options)?);
    let name = match options.iter().position(|option| option.defname == "sequence_name") {
        Some(at) => tree::relation_name(&tree::name_parts(tree::child(&options.remove(at).arg)?)?)?.relname,
        None => names::for_relation(editor.snapshot(), table, &[&column.name], "seq"),
    };
    names::check_relation_unused(editor.snapshot(), table.header.parent, &name)?;
    if options.iter().any(|option| ["as", "owned_by"].contains(&&*option.defname)) {
        return Err(error!(SYNTAX_ERROR, "conflicting or redundant options"));
    }
    let id = editor.allocate_oid_in(table.header.id).await?;
    let header = Header::new(id, table.header.parent, name, &table.header.owner);
    let owner = SequenceOwner { table: table.header.id, column: column.id };
    let persistence = options.extract_if(.., |option| ["logged", "unlogged"].contains(&&*option.defname)).last();
    let is_unlogged = persistence.map_or(table.annotations.is_unlogged, |option| option.defname == "unlogged");
    define(editor, header, column.ty, Some(owner), is_unlogged, &options).await.map(|()| id)
}

async fn define(
    editor: &mut Editor<'_>,
    header: Header,
    ty: Type,
    owned_by: Option<SequenceOwner>,
    is_unlogged: bool,
    options: &[&DefElem],
) -> Result<()> {
    let storage = editor.allocate_storage(header.id).await?;
    let mut sequence = Sequence {
        header,
        storage,
        ty,
        start: 1,
        first: 1,
        increment: 1,
        min: 1,
        max: 1,
        cache: 1,
        cycle: false,
        owned_by,
        is_unlogged,
    };
    let restart = apply_options(editor, &mut sequence, true, None, options)?;
    sequence.first = restart.unwrap_or(sequence.start);
    editor.put(Descriptor::Sequence(Arc::new(sequence)));
    Ok(())
}

pub(super) async fn alter(editor: &mut Editor<'_>, statement: &AlterSeqStmt) -> Result<()> {
    match editor.altered_relation(required(&statement.sequence)?, ObjectType::ObjectSequence, statement.missing_ok)? {
        Some(id) => change(editor, id, None, &tree::options(&statement.options)?).await,
        None => Ok(()),
    }
}

pub(super) fn get(editor: &Editor<'_>, id: Oid) -> Result<Arc<Sequence>> {
    match editor.descriptor(id)? {
        Descriptor::Sequence(sequence) => Ok(sequence),
        _ => Err(SqlError::internal(format!("descriptor {id} is not a sequence"))),
    }
}

/// Applies `options` and the type `ty` to an existing sequence.
pub(super) async fn change(editor: &mut Editor<'_>, id: Oid, ty: Option<Type>, options: &[&DefElem]) -> Result<()> {
    let old = get(editor, id)?;
    let mut new = Sequence::clone(&old);
    let mut first = apply_options(editor, &mut new, false, ty, options)?;
    if new.owned_by != old.owned_by && editor.snapshot().is_identity(&old) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "cannot change ownership of identity sequence"));
    }
    let progression = |sequence: &Sequence| (sequence.increment, sequence.min, sequence.max, sequence.cycle);
    if first.is_none() && progression(&new) != progression(&old) {
        // The open transactions that use the sequence may draw more values while this waits for them.
        editor.lock(id, LockMode::AccessExclusive).await?;
        let (last, is_called) = sequence_state(editor.txn(), &old).await?;
        check_within("RESTART", last, &new)?;
        // A counter that has reached a bound may have run past it. One that runs in both directions repeats values.
        let is_at_bound = is_called && [old.min, old.max][usize::from(old.increment > 0)] == last;
        let keeps_counter = !is_at_bound && (new.increment > 0) == (old.increment > 0);
        // The next value is `first` plus the counter, so `first` moves by as much as the next value does.
        let shift = if is_called { new.increment.checked_sub(old.increment) } else { Some(0) };
        match shift.and_then(|shift| old.first.checked_add(shift)).filter(|_| keeps_counter) {
            Some(shifted) => new.first = shifted,
            None => first = Some(if is_called { successor(&new, last)? } else { last }),
        }
    }
    if let Some(first) = first {
        (new.first, new.storage) = (first, editor.allocate_storage(id).await?);
    }
    editor.put(Descriptor::Sequence(Arc::new(new)));
    Ok(())
}

fn successor(sequence: &Sequence, last: i64) -> Result<i64> {
    let next = last.checked_add(sequence.increment).filter(|next| (sequence.min..=sequence.max).contains(next));
    let wrapped = sequence.cycle.then_some(if sequence.increment > 0 { sequence.min } else { sequence.max });
    next.or(wrapped).ok_or_else(|| SqlError::unsupported("a change that leaves a sequence without a next value"))
}

/// Makes a sequence start again at its start value.
pub(super) async fn restart(editor: &mut Editor<'_>, id: Oid) -> Result<()> {
    editor.check_owner(id)?;
    let old = Arc::unwrap_or_clone(get(editor, id)?);
    let storage = editor.allocate_storage(id).await?;
    editor.put(Descriptor::Sequence(Arc::new(Sequence { storage, first: old.start, ..old })));
    Ok(())
}

/// Returns the sequences that belong to a table, or to one of its columns.
pub(super) fn owned_by(snapshot: &Snapshot, table: Oid, column: Option<ColumnId>) -> Vec<Oid> {
    let is_owner = |owner: SequenceOwner| owner.table == table && column.is_none_or(|column| column == owner.column);
    let owned = snapshot.dependents(table).filter_map(|descriptor| match descriptor {
        Descriptor::Sequence(sequence) if sequence.owned_by.is_some_and(is_owner) => Some(sequence.header.id),
        _ => None,
    });
    owned.collect()
}

/// Changes `sequence`, and returns the value at which it restarts, if it does.
fn apply_options(
    editor: &Editor<'_>,
    sequence: &mut Sequence,
    is_new: bool,
    mut ty: Option<Type>,
    options: &[&DefElem],
) -> Result<Option<i64>> {
    // The outer `Option` says whether the clause is present, and the inner one whether it has a number.
    let (mut min, mut max, mut start, mut restart) = (None, None, None, None);
    for option in options {
        let number = || option.arg.as_ref().map(|_| integer(option)).transpose();
        match (option.defname.as_str(), tree::child(&option.arg).ok()) {
            ("as", Some(NodeEnum::TypeName(name))) => {
                let declared = resolve_type(name, editor.env())?;
                // A domain is not an integer type, whatever it is based on.
                ty = Some(if declared.domain.is_some() { Type::UNKNOWN } else { declared.ty });
            }
            ("owned_by", Some(name)) => sequence.owned_by = owner(editor, sequence, &tree::name_parts(name)?)?,
            ("increment", _) => sequence.increment = integer(option)?,
            ("cache", _) => sequence.cache = integer(option)?,
            ("cycle", _) => sequence.cycle = tree::option_text(option)? == "true",
            ("minvalue", _) => min = Some(number()?),
            ("maxvalue", _) => max = Some(number()?),
            ("start", _) => start = number()?,
            ("restart", _) => restart = Some(number()?),
            (other, _) => return Err(SqlError::unsupported(format!("sequence option \"{other}\""))),
        }
    }
    let (old_lowest, old_highest) = limits(sequence.ty)?;
    sequence.ty = ty.unwrap_or(sequence.ty);
    let (lowest, highest) = limits(sequence.ty)?;
    let ascends = sequence.increment > 0;
    // A bound that was the limit of the old type becomes the limit of the new one.
    sequence.min = match min.or(is_new.then_some(None)) {
        Some(given) => given.unwrap_or(if ascends { 1 } else { lowest }),
        None if sequence.min == old_lowest => lowest,
        None => sequence.min,
    };
    sequence.max = match max.or(is_new.then_some(None)) {
        Some(given) => given.unwrap_or(if ascends { highest } else { -1 }),
        None if sequence.max == old_highest => highest,
        None => sequence.max,
    };
    let default_start = is_new.then_some(if ascends { sequence.min } else { sequence.max });
    sequence.start = start.or(default_start).unwrap_or(sequence.start);
    check(sequence)?;
    let restart = restart.map(|value| value.unwrap_or(sequence.start));
    restart.map(|value| check_within("RESTART", value, sequence).map(|()| value)).transpose()
}

fn integer(option: &DefElem) -> Result<i64> {
    from_text(&tree::option_text(option)?, Type::INT8, &DefaultFormat)?.as_int()
}

fn limits(ty: Type) -> Result<(i64, i64)> {
    match ty {
        Type::INT2 => Ok((i16::MIN.into(), i16::MAX.into())),
        Type::INT4 => Ok((i32::MIN.into(), i32::MAX.into())),
        Type::INT8 => Ok((i64::MIN, i64::MAX)),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "sequence type must be smallint, integer, or bigint")),
    }
}

fn check(sequence: &Sequence) -> Result<()> {
    let Sequence { ty, increment, min, max, cache, .. } = *sequence;
    let (lowest, highest) = limits(ty)?;
    let problem = if increment == 0 {
        "INCREMENT must not be zero".to_owned()
    } else if !(lowest..=highest).contains(&max) {
        format!("MAXVALUE ({max}) is out of range for sequence data type {ty}")
    } else if !(lowest..=highest).contains(&min) {
        format!("MINVALUE ({min}) is out of range for sequence data type {ty}")
    } else if min >= max {
        format!("MINVALUE ({min}) must be less than MAXVALUE ({max})")
    } else if cache <= 0 {
        format!("CACHE ({cache}) must be greater than zero")
    } else {
        return check_within("START", sequence.start, sequence);
    };
    Err(error!(INVALID_PARAMETER_VALUE, "{problem}"))
}

fn check_within(clause: &str, value: i64, &Sequence { min, max, .. }: &Sequence) -> Result<()> {
    if value < min {
        return Err(error!(INVALID_PARAMETER_VALUE, "{clause} value ({value}) cannot be less than MINVALUE ({min})"));
    }
    if value > max {
        return Err(error!(
            INVALID_PARAMETER_VALUE,
            "{clause} value ({value}) cannot be greater than MAXVALUE ({max})"
        ));
    }
    Ok(())
}

/// Resolves the name after `OWNED BY`.
fn owner(editor: &Editor<'_>, sequence: &Sequence, name: &[&str]) -> Result<Option<SequenceOwner>> {
    let (table, column) = match name {
        ["none"] => return Ok(None),
        [] | [_] => return Err(error!(SYNTAX_ERROR, "invalid OWNED BY option")),
        [table @ .., column] => (editor.named_table(&tree::relation_name(table)?)?, column),
    };
    let problem = if table.header.owner != sequence.header.owner {
        "have same owner"
    } else if table.header.parent != sequence.header.parent {
        "be in same schema"
    } else {
        let column = table.columns[table::position(&table, column)?].id;
        return Ok(Some(SequenceOwner { table: table.header.id, column }));
    };
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "sequence must {problem} as table it is linked to"))
}
