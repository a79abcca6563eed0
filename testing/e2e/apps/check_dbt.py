"""dbt: builds a seed, a view, a table, an incremental model, a snapshot and tests, twice, and generates the docs."""

import json

PROJECT = {
    "dbt_project.yml": "name: shop\nprofile: shop\n",
    "seeds/customers.csv": "id,name\n1,Ann\n2,Björn\n3,Çelik\n",
    "models/orders.sql": "select id, customer, amount, changed from raw_orders",
    "models/order_facts.sql": """
        {{ config(materialized='incremental', unique_key='id', on_schema_change='append_new_columns',
                  indexes=[{'columns': ['customer']}]) }}
        select * from {{ ref('orders') }}
        {% if is_incremental() %} where changed > (select max(changed) from {{ this }}) {% endif %}""",
    "models/revenue.sql": """
        {{ config(materialized='table', persist_docs={'relation': true, 'columns': true}) }}
        select upper(name) as name, sum(amount) as amount
        from {{ ref('order_facts') }} join {{ ref('customers') }} as c on c.id = customer group by rollup (upper(name))""",
    "models/schema.yml": """
        models:
          - name: revenue
            description: Revenue by customer, and in total.
          - name: order_facts
            columns: [{name: id, data_tests: [unique, not_null]}]""",
    "snapshots/order_history.sql": """
        {% snapshot order_history %}
        {{ config(unique_key='id', strategy='timestamp', updated_at='changed') }}
        select * from {{ ref('orders') }}
        {% endsnapshot %}""",
}


def add_orders(database, first, last, day):
    database.query(f"""
        INSERT INTO raw_orders SELECT n, n % 3 + 1, n * {day}, '2024-01-0{day}' FROM generate_series({first}, {last}) AS n
        ON CONFLICT (id) DO UPDATE SET amount = excluded.amount, changed = excluded.changed""")


def run(database, workspace):
    workspace.use_python("dbt", "dbt-core>=1.10,<1.11", "dbt-postgres>=1.9,<1.10")
    for name, text in PROJECT.items():
        workspace.write(name, text)
    output = {"type": "postgres", "host": database.host, "port": database.port, "dbname": database.name}
    output |= {"user": database.user, "password": "", "schema": "analytics", "threads": 4}
    workspace.write("profiles.yml", json.dumps({"shop": {"target": "test", "outputs": {"test": output}}}))
    database.query("CREATE TABLE raw_orders (id int PRIMARY KEY, customer int, amount numeric, changed timestamp)")
    add_orders(database, 1, 2000, day=1)
    workspace.run("dbt", "build")
    add_orders(database, 1501, 3000, day=2)
    workspace.run("dbt", "build")
    workspace.run("dbt", "docs", "generate")
    documented = len(json.loads((workspace.folder / "target/catalog.json").read_text())["nodes"])
    revenue = ", ".join(f"{name} {amount}" for name, amount in database.query("TABLE analytics.revenue ORDER BY 1"))
    versions = database.value("SELECT count(*) FROM analytics.order_history")
    return f"{revenue}; {versions} versions; {documented} relations"
