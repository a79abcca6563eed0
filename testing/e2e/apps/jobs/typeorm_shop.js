// Usage: node typeorm_shop.js HOST PORT USER DATABASE. Prints a summary of the rows that it has stored.
const assert = require("node:assert");
const { DataSource, EntitySchema, ILike } = require("typeorm");

const [host, port, username, database] = process.argv.slice(2);

function open(states, extraColumns) {
  const customer = new EntitySchema({
    name: "customer",
    columns: {
      id: { type: "uuid", primary: true, generated: "uuid" },
      name: { type: "varchar", length: 80, unique: true, comment: "As on invoices" },
      lastAddress: { type: "inet", nullable: true },
      tags: { type: "text", array: true, default: "{}" },
      created: { type: "timestamptz", createDate: true },
    },
    relations: { purchases: { type: "one-to-many", target: "purchase", inverseSide: "customer", cascade: true } },
  });
  const purchase = new EntitySchema({
    name: "purchase",
    columns: {
      id: { type: "int", primary: true, generated: "increment" },
      state: { type: "enum", enum: states, default: "new" },
      amount: { type: "numeric", precision: 10, scale: 2 },
      ...extraColumns,
    },
    relations: { customer: { type: "many-to-one", target: "customer", onDelete: "CASCADE" } },
    indices: [{ columns: ["state", "amount"] }],
    checks: [{ expression: "amount > 0" }],
  });
  const entities = [customer, purchase];
  return new DataSource({ type: "postgres", host, port, username, database, entities, synchronize: true }).initialize();
}

async function main() {
  const first = await open(["new", "paid"], {});
  const purchases = [{ amount: 5 }, { amount: 7.5, state: "paid" }];
  await first.manager.save("customer", [{ name: "Émile", lastAddress: "10.0.0.1", purchases }, { name: "Ann" }]);
  await first.destroy();

  // TypeORM reads the schema back, and replaces the enum type.
  const second = await open(["new", "packed", "paid"], { details: { type: "jsonb", nullable: true } });
  const pending = await second.driver.createSchemaBuilder().log();
  assert.deepStrictEqual(pending.upQueries, []);
  await second.manager.update("purchase", { state: "new" }, { state: "packed", details: { box: 3 } });
  const options = { where: { name: ILike("émile") }, relations: { purchases: true }, order: { purchases: { state: "DESC" } } };
  const [found] = await second.manager.find("customer", options);
  console.log(found.name, found.lastAddress, found.purchases.map((row) => `${row.state} ${row.amount}`).join(", "));
  await second.dropDatabase();
  await second.destroy();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
