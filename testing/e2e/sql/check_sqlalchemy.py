"""Checks SQLAlchemy's ORM and reflection on a schema that Alembic has migrated."""

import decimal
import sys
import uuid

import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql

from steps import expect, raises, run_steps


class Base(orm.DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id = sa.Column(sa.Integer, primary_key=True)
    name = sa.Column(sa.String(80), nullable=False, unique=True)
    active = sa.Column(sa.Boolean, nullable=False, server_default=sa.true())
    profile = sa.Column(postgresql.JSONB)
    orders = orm.relationship("Order", cascade="all, delete", passive_deletes=True)


class Order(Base):
    __tablename__ = "orders"
    id = sa.Column(sa.BigInteger, sa.Identity(), primary_key=True)
    customer_id = sa.Column(sa.ForeignKey("customers.id", ondelete="CASCADE"), nullable=False, index=True)
    total = sa.Column(sa.Numeric(10, 2))
    token = sa.Column(sa.Uuid, default=uuid.uuid4)
    tags = sa.Column(postgresql.ARRAY(sa.Text))
    placed = sa.Column(sa.DateTime(timezone=True), server_default=sa.func.now())


def first_migration(engine):
    with engine.begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        op.create_table(
            "customers",
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("title", sa.String(40)),
            sa.Column("obsolete", sa.Integer),
            sa.Column("profile", postgresql.JSONB),
        )
        op.create_table(
            "orders",
            sa.Column("id", sa.BigInteger, sa.Identity(), primary_key=True),
            sa.Column("customer_id", sa.Integer, nullable=False),
            sa.Column("total", sa.Numeric(10, 2)),
            sa.Column("token", sa.Uuid),
            sa.Column("tags", postgresql.ARRAY(sa.Text)),
            sa.Column("placed", sa.DateTime(timezone=True), server_default=sa.func.now()),
        )
        op.execute("INSERT INTO customers (title) VALUES ('early')")


def second_migration(engine):
    with engine.begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        op.alter_column("customers", "title", new_column_name="name", type_=sa.String(80), nullable=False)
        op.add_column("customers", sa.Column("active", sa.Boolean, nullable=False, server_default=sa.true()))
        op.drop_column("customers", "obsolete")
        op.create_unique_constraint(None, "customers", ["name"])
        op.create_foreign_key(None, "orders", "customers", ["customer_id"], ["id"], ondelete="CASCADE")
        op.create_index("ix_orders_customer_id", "orders", ["customer_id"])
        op.create_check_constraint("total_is_positive", "orders", "total > 0")


def autogenerate_finds_no_difference(engine):
    with engine.connect() as connection:
        context = MigrationContext.configure(connection, opts={"compare_type": True, "compare_server_default": True})
        expect(compare_metadata(context, Base.metadata), [])


def reflection(engine):
    metadata = sa.MetaData()
    metadata.reflect(engine)
    expect(sorted(metadata.tables), ["customers", "orders"])
    orders = metadata.tables["orders"]
    types = [column.type.compile(engine.dialect) for column in orders.columns]
    expect(types, ["BIGINT", "INTEGER", "NUMERIC(10, 2)", "UUID", "TEXT[]", "TIMESTAMP WITH TIME ZONE"])
    expect(orders.primary_key.columns.keys(), ["id"])
    expect(orders.c.id.identity.start, 1)
    expect([(key.target_fullname, key.ondelete) for key in orders.foreign_keys], [("customers.id", "CASCADE")])
    expect([check["name"] for check in sa.inspect(engine).get_check_constraints("orders")], ["total_is_positive"])


def insert_objects(engine):
    with orm.Session(engine) as session, session.begin():
        orders = [Order(total=decimal.Decimal(total), tags=["new", total]) for total in ("1.25", "2.50")]
        session.add_all([Customer(name="ada", profile={"tier": "gold"}, orders=orders), Customer(name="bob")])
        session.flush()
        with raises(sa.exc.IntegrityError), session.begin_nested():
            session.add(Customer(name="ada"))


def query_objects(engine):
    with orm.Session(engine) as session:
        totals = sa.select(Customer.name, sa.func.sum(Order.total)).outerjoin(Order).group_by(Customer.id)
        expect(dict(session.execute(totals).all()), {"ada": decimal.Decimal("3.75"), "bob": None, "early": None})
        gold = sa.select(Customer).where(Customer.profile["tier"].astext == "gold", Customer.active)
        for load in (orm.joinedload, orm.selectinload):
            session.expunge_all()
            ada = session.scalars(gold.options(load(Customer.orders)).limit(5)).unique().one()
            expect(sorted(order.tags for order in ada.orders), [["new", "1.25"], ["new", "2.50"]])
        tagged = Customer.orders.any(Order.tags.contains(["2.50"]))
        expect(session.scalars(sa.select(Customer.name).where(tagged)).all(), ["ada"])


def change_objects(engine):
    with orm.Session(engine) as session, session.begin():
        upsert = postgresql.insert(Customer).values(name="bob")
        upsert = upsert.on_conflict_do_update(index_elements=["name"], set_={"active": False})
        expect(session.scalar(upsert.returning(Customer.active)), False)
        session.delete(session.scalars(sa.select(Customer).filter_by(name="ada").with_for_update()).one())
        expect(session.scalar(sa.select(sa.func.count()).select_from(Order)), 0)


def drop_schema(engine):
    Base.metadata.drop_all(engine)
    expect(sa.inspect(engine).get_table_names(), [])


if __name__ == "__main__":
    run_steps(
        sa.create_engine("postgresql+psycopg://", connect_args=conninfo_to_dict(sys.argv[1])),
        first_migration,
        second_migration,
        autogenerate_finds_no_difference,
        reflection,
        insert_objects,
        query_objects,
        change_objects,
        drop_schema,
    )
