-- Catalog queries about one table, as clients send them but with fewer output columns. Each must return rows, and must
-- not build those of the other tables. tables.py and testing/sim-tests/tests/sql/many_tables.rs run them.
--
-- Empty lines separate the queries. These statements create what they describe.
CREATE TABLE parent (id serial PRIMARY KEY, code text UNIQUE);
CREATE TABLE subject (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, n serial, parent int REFERENCES parent,
                      v int DEFAULT 1 CHECK (v > 0));
CREATE INDEX ON subject (v, (v + 1));
CREATE TABLE child (subject int REFERENCES subject);
CREATE VIEW seen AS SELECT v FROM subject;
COMMENT ON TABLE subject IS 'table'; COMMENT ON COLUMN subject.v IS 'column'

-- Django: sequences
SELECT s.relname, a.attname FROM pg_class s JOIN pg_depend d ON d.objid = s.oid
JOIN pg_attribute a ON d.refobjid = a.attrelid AND d.refobjsubid = a.attnum
JOIN pg_class tbl ON tbl.oid = d.refobjid AND tbl.relname = 'subject' WHERE s.relkind = 'S'

-- Django: indexes
SELECT c2.relname, attr.attname
FROM (SELECT * FROM pg_index i, unnest(i.indkey, i.indoption) WITH ORDINALITY koi(key, option, arridx)) idx
LEFT JOIN pg_class c ON idx.indrelid = c.oid LEFT JOIN pg_class c2 ON idx.indexrelid = c2.oid
LEFT JOIN pg_attribute attr ON attr.attrelid = c.oid AND attr.attnum = idx.key WHERE c.relname = 'subject'

-- Django: constraints
SELECT c.conname, (SELECT fkc.relname || '.' || fka.attname FROM pg_attribute fka
                   JOIN pg_class fkc ON fka.attrelid = fkc.oid
                   WHERE fka.attrelid = c.confrelid AND fka.attnum = c.confkey[1])
FROM pg_constraint c JOIN pg_class cl ON c.conrelid = cl.oid WHERE cl.relname = 'subject'

-- JDBC: getTables
SELECT n.nspname, c.relname, d.description FROM pg_catalog.pg_namespace n, pg_catalog.pg_class c
LEFT JOIN pg_catalog.pg_description d ON (c.oid = d.objoid AND d.objsubid = 0 AND d.classoid = 'pg_class'::regclass)
WHERE c.relnamespace = n.oid AND n.nspname LIKE 'public' AND c.relname LIKE 'subject'
  AND (false OR (c.relkind = 'r' AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema')) ORDER BY 1, 2

-- JDBC: getColumns
SELECT * FROM (
  SELECT n.nspname, c.relname, a.attname, a.attnotnull OR (t.typtype = 'd' AND t.typnotnull) AS attnotnull,
    row_number() OVER (PARTITION BY a.attrelid ORDER BY a.attnum) AS attnum,
    pg_catalog.pg_get_expr(def.adbin, def.adrelid) AS adsrc, dsc.description
  FROM pg_catalog.pg_namespace n JOIN pg_catalog.pg_class c ON (c.relnamespace = n.oid)
  JOIN pg_catalog.pg_attribute a ON (a.attrelid = c.oid) JOIN pg_catalog.pg_type t ON (a.atttypid = t.oid)
  LEFT JOIN pg_catalog.pg_attrdef def ON (a.attrelid = def.adrelid AND a.attnum = def.adnum)
  LEFT JOIN pg_catalog.pg_description dsc ON (c.oid = dsc.objoid AND a.attnum = dsc.objsubid)
  LEFT JOIN pg_catalog.pg_class dc ON (dc.oid = dsc.classoid AND dc.relname = 'pg_class')
  LEFT JOIN pg_catalog.pg_namespace dn ON (dc.relnamespace = dn.oid AND dn.nspname = 'pg_catalog')
  WHERE c.relkind IN ('r', 'p', 'v', 'f', 'm') AND a.attnum > 0 AND NOT a.attisdropped AND n.nspname LIKE 'public'
    AND c.relname LIKE 'subject') c
WHERE true AND attname LIKE '%' ORDER BY nspname, c.relname, attnum

-- JDBC: getColumns of a name with an underscore, which is a wildcard
SELECT c.relname, a.attname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_attribute a ON (a.attrelid = c.oid)
WHERE c.relname LIKE 'subject_id_seq'

-- JDBC: getPrimaryKeys
SELECT result.table_name, result.column_name, result.key_seq, result.pk_name FROM (
  SELECT ct.relname AS table_name, a.attname AS column_name,
  (information_schema._pg_expandarray(i.indkey)).n AS key_seq,
    ci.relname AS pk_name, information_schema._pg_expandarray(i.indkey) AS keys, a.attnum AS a_attnum
  FROM pg_catalog.pg_class ct JOIN pg_catalog.pg_attribute a ON (ct.oid = a.attrelid)
  JOIN pg_catalog.pg_namespace n ON (ct.relnamespace = n.oid) JOIN pg_catalog.pg_index i ON (a.attrelid = i.indrelid)
  JOIN pg_catalog.pg_class ci ON (ci.oid = i.indexrelid)
  WHERE true AND n.nspname = 'public' AND ct.relname = 'subject' AND i.indisprimary) result
WHERE result.a_attnum = (result.keys).x ORDER BY result.table_name, result.pk_name, result.key_seq

-- JDBC: getIndexInfo
SELECT ct.relname, ci.relname, (information_schema._pg_expandarray(i.indkey)).n, ci.reltuples, am.amname,
  pg_catalog.pg_get_expr(i.indpred, i.indrelid), pg_catalog.pg_get_indexdef(ci.oid, 1, false)
FROM pg_catalog.pg_class ct JOIN pg_catalog.pg_namespace n ON (ct.relnamespace = n.oid)
JOIN pg_catalog.pg_index i ON (ct.oid = i.indrelid) JOIN pg_catalog.pg_class ci ON (ci.oid = i.indexrelid)
JOIN pg_catalog.pg_am am ON (ci.relam = am.oid) WHERE true AND n.nspname = 'public' AND ct.relname = 'subject'

-- JDBC: getImportedKeys
SELECT pkc.relname, pka.attname, fkc.relname, fka.attname, pos.n, con.conname, pkic.relname
FROM pg_catalog.pg_namespace pkn, pg_catalog.pg_class pkc, pg_catalog.pg_attribute pka, pg_catalog.pg_namespace fkn,
  pg_catalog.pg_class fkc, pg_catalog.pg_attribute fka, pg_catalog.pg_constraint con,
  pg_catalog.generate_series(1, 32) pos(n), pg_catalog.pg_class pkic
WHERE pkn.oid = pkc.relnamespace AND pkc.oid = pka.attrelid AND pka.attnum = con.confkey[pos.n]
  AND con.confrelid = pkc.oid AND fkn.oid = fkc.relnamespace AND fkc.oid = fka.attrelid
  AND fka.attnum = con.conkey[pos.n] AND con.conrelid = fkc.oid AND con.contype = 'f'
  AND (pkic.relkind = 'i' OR pkic.relkind = 'I') AND pkic.oid = con.conindid AND fkn.nspname = 'public'
  AND fkc.relname = 'subject' ORDER BY pkn.nspname, pkc.relname, con.conname, pos.n

-- JDBC: getExportedKeys
SELECT pkc.relname, pka.attname, fkc.relname, fka.attname, pos.n, con.conname, pkic.relname
FROM pg_catalog.pg_namespace pkn, pg_catalog.pg_class pkc, pg_catalog.pg_attribute pka, pg_catalog.pg_namespace fkn,
  pg_catalog.pg_class fkc, pg_catalog.pg_attribute fka, pg_catalog.pg_constraint con,
  pg_catalog.generate_series(1, 32) pos(n), pg_catalog.pg_class pkic
WHERE pkn.oid = pkc.relnamespace AND pkc.oid = pka.attrelid AND pka.attnum = con.confkey[pos.n]
  AND con.confrelid = pkc.oid AND fkn.oid = fkc.relnamespace AND fkc.oid = fka.attrelid
  AND fka.attnum = con.conkey[pos.n] AND con.conrelid = fkc.oid AND con.contype = 'f'
  AND (pkic.relkind = 'i' OR pkic.relkind = 'I') AND pkic.oid = con.conindid AND pkn.nspname = 'public'
  AND pkc.relname = 'subject' ORDER BY fkn.nspname, fkc.relname, con.conname, pos.n

-- JDBC: the metadata of a result
SELECT a.attnum, a.attname, c.relname, n.nspname, pg_catalog.pg_get_expr(d.adbin, d.adrelid) LIKE '%nextval(%'
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON (c.relnamespace = n.oid)
JOIN pg_catalog.pg_attribute a ON (c.oid = a.attrelid) JOIN pg_catalog.pg_type t ON (a.atttypid = t.oid)
LEFT JOIN pg_catalog.pg_attrdef d ON (d.adrelid = a.attrelid AND d.adnum = a.attnum)
JOIN (SELECT 'subject'::regclass::int AS oid, 1 AS attnum UNION ALL SELECT 'subject'::regclass::int, 2) vals
  ON (c.oid = vals.oid AND a.attnum = vals.attnum)

-- pg_dump: columns
SELECT a.attname, t.typstorage FROM unnest(ARRAY['subject'::regclass]::pg_catalog.oid[]) AS src(tbloid)
JOIN pg_catalog.pg_attribute a ON (src.tbloid = a.attrelid) LEFT JOIN pg_catalog.pg_type t ON (a.atttypid = t.oid)
WHERE a.attnum > 0::pg_catalog.int2 ORDER BY a.attrelid, a.attnum

-- psql: \d public.subject
SELECT c.oid IS NULL, n.nspname, c.relname FROM pg_catalog.pg_class c
LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE c.relname OPERATOR(pg_catalog.~) '^(subject)$' COLLATE pg_catalog.default
  AND n.nspname OPERATOR(pg_catalog.~) '^(public)$' COLLATE pg_catalog.default ORDER BY 2, 3

-- psql: \di subject_*
SELECT n.nspname, c.relname, c2.relname FROM pg_catalog.pg_class c
LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN pg_catalog.pg_index i ON i.indexrelid = c.oid LEFT JOIN pg_catalog.pg_class c2 ON i.indrelid = c2.oid
WHERE c.relkind IN ('i', 'I', '') AND c.relname OPERATOR(pg_catalog.~) '^(subject_.*)$' COLLATE pg_catalog.default
  AND pg_catalog.pg_table_is_visible(c.oid) ORDER BY 1, 2

-- psql: completion of a relation
SELECT c.relname, NULL::pg_catalog.text FROM pg_catalog.pg_class c
WHERE c.relkind IN ('r', 'S', 'v', 'm', 'f', 'p', 'i') AND (c.relname) LIKE 'subject\_%'
  AND pg_catalog.pg_table_is_visible(c.oid)
  AND c.relnamespace <> (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = 'pg_catalog')
UNION ALL SELECT NULL::pg_catalog.text, n.nspname FROM pg_catalog.pg_namespace n
WHERE n.nspname LIKE 'subject\_%' LIMIT 1000

-- psql: completion of a column
SELECT a.attname, NULL::pg_catalog.text FROM pg_catalog.pg_attribute a, pg_catalog.pg_class c
WHERE c.oid = a.attrelid AND a.attnum > 0 AND NOT a.attisdropped AND (a.attname) LIKE '%' AND c.relname = 'subject'
  AND pg_catalog.pg_table_is_visible(c.oid) LIMIT 1000

-- psql 14: completion of a column
SELECT pg_catalog.quote_ident(attname) FROM pg_catalog.pg_attribute a, pg_catalog.pg_class c
WHERE c.oid = a.attrelid AND a.attnum > 0 AND substring(pg_catalog.quote_ident(attname), 1, 0) = ''
  AND (pg_catalog.quote_ident(relname) = 'subject' OR '"' || relname || '"' = 'subject') LIMIT 1000

-- psql: completion of an index
SELECT c.relname FROM pg_catalog.pg_class c, pg_catalog.pg_index i, pg_catalog.pg_class c2
WHERE c.oid = i.indexrelid AND c2.oid = i.indrelid AND (c.relname) LIKE '%' AND c2.relname = 'subject' LIMIT 1000

-- psql: \d, the name
SELECT c.relname FROM pg_class c LEFT JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relname OPERATOR(pg_catalog.~) '^(subject)$' COLLATE pg_catalog.default AND pg_table_is_visible(c.oid)

-- psql: \d, the table
SELECT c.relkind, tc.reloptions, am.amname FROM pg_class c LEFT JOIN pg_class tc ON c.reltoastrelid = tc.oid
LEFT JOIN pg_am am ON c.relam = am.oid WHERE c.oid = 'subject'::regclass

-- psql: \d, columns
SELECT a.attname, (SELECT pg_get_expr(d.adbin, d.adrelid, true) FROM pg_attrdef d
                   WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum AND a.atthasdef)
FROM pg_attribute a WHERE a.attrelid = 'subject'::regclass AND a.attnum > 0

-- psql: \d, indexes
SELECT c2.relname, pg_get_constraintdef(con.oid, true) FROM pg_class c, pg_class c2, pg_index i
LEFT JOIN pg_constraint con ON conrelid = i.indrelid AND conindid = i.indexrelid AND contype IN ('p', 'u', 'x')
WHERE c.oid = 'subject'::regclass AND c.oid = i.indrelid AND i.indexrelid = c2.oid

-- psql: \d, the tables that refer to it
SELECT conname FROM pg_constraint
WHERE confrelid IN (SELECT pg_partition_ancestors('subject') UNION ALL VALUES ('subject'::regclass))

-- Rails: columns
SELECT a.attname, format_type(a.atttypid, a.atttypmod), pg_get_expr(d.adbin, d.adrelid), c.collname,
  col_description(a.attrelid, a.attnum)
FROM pg_attribute a LEFT JOIN pg_attrdef d ON a.attrelid = d.adrelid AND a.attnum = d.adnum
LEFT JOIN pg_type t ON a.atttypid = t.oid
LEFT JOIN pg_collation c ON a.attcollation = c.oid AND a.attcollation <> t.typcollation
WHERE a.attrelid = '"subject"'::regclass AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum

-- Rails: indexes
SELECT DISTINCT i.relname, d.indisunique, pg_get_indexdef(d.indexrelid), pg_catalog.obj_description(i.oid, 'pg_class')
FROM pg_class t INNER JOIN pg_index d ON t.oid = d.indrelid INNER JOIN pg_class i ON d.indexrelid = i.oid
LEFT JOIN pg_namespace n ON n.oid = t.relnamespace
WHERE i.relkind IN ('i', 'I') AND d.indisprimary = 'f' AND t.relname = 'subject'
  AND n.nspname = ANY (current_schemas(false)) ORDER BY i.relname

-- Rails: primary_keys
SELECT a.attname FROM (
  SELECT indrelid, indkey, generate_subscripts(indkey, 1) idx FROM pg_index
  WHERE indrelid = '"subject"'::regclass AND indisprimary) i
JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[i.idx] ORDER BY i.idx

-- Rails: foreign_keys
SELECT t2.oid::regclass::text, a1.attname, a2.attname, c.conname FROM pg_constraint c
JOIN pg_class t1 ON c.conrelid = t1.oid JOIN pg_class t2 ON c.confrelid = t2.oid
JOIN pg_attribute a1 ON a1.attnum = c.conkey[1] AND a1.attrelid = t1.oid
JOIN pg_attribute a2 ON a2.attnum = c.confkey[1] AND a2.attrelid = t2.oid JOIN pg_namespace t3
  ON c.connamespace = t3.oid
WHERE c.contype = 'f' AND t1.relname = 'subject' AND t3.nspname = ANY (current_schemas(false)) ORDER BY c.conname

-- Rails: pk_and_sequence_for
SELECT attr.attname, nsp.nspname, seq.relname
FROM pg_class seq, pg_attribute attr, pg_depend dep, pg_constraint cons, pg_namespace nsp
WHERE seq.oid = dep.objid AND seq.relkind = 'S' AND attr.attrelid = dep.refobjid AND attr.attnum = dep.refobjsubid
  AND attr.attrelid = cons.conrelid AND attr.attnum = cons.conkey[1] AND seq.relnamespace = nsp.oid
  AND cons.contype = 'p' AND dep.classid = 'pg_class'::regclass AND dep.refobjid = '"subject"'::regclass

-- Sequelize: describeTable
SELECT pk.constraint_type, c.column_name,
  (SELECT pgd.description FROM pg_catalog.pg_statio_all_tables AS st
   INNER JOIN pg_catalog.pg_description pgd ON (pgd.objoid = st.relid)
   WHERE c.ordinal_position = pgd.objsubid AND c.table_name = st.relname)
FROM information_schema.columns c LEFT JOIN (
  SELECT tc.table_schema, tc.table_name, cu.column_name, tc.constraint_type FROM information_schema.table_constraints tc
  JOIN information_schema.key_column_usage cu
    ON tc.table_schema = cu.table_schema AND tc.table_name = cu.table_name AND tc.constraint_name = cu.constraint_name
  AND tc.constraint_type = 'PRIMARY KEY') pk
  ON pk.table_schema = c.table_schema AND pk.table_name = c.table_name AND pk.column_name = c.column_name
WHERE c.table_name = 'subject' AND c.table_schema = 'public'

-- Sequelize: showIndex
SELECT i.relname, ix.indisprimary, array_agg(a.attname ORDER BY a.attnum)
FROM pg_class t, pg_class i, pg_index ix, pg_attribute a
WHERE t.oid = ix.indrelid AND i.oid = ix.indexrelid AND a.attrelid = t.oid AND t.relkind = 'r' AND t.relname = 'subject'
GROUP BY i.relname, ix.indexrelid, ix.indisprimary ORDER BY i.relname

-- SQLAlchemy: columns
SELECT a.attname, t.typname, ad.adbin, d.description FROM pg_attribute a
LEFT JOIN pg_attrdef ad ON a.attrelid = ad.adrelid AND a.attnum = ad.adnum
LEFT JOIN pg_description d ON d.objoid = a.attrelid AND d.objsubid = a.attnum
JOIN pg_type t ON a.atttypid = t.oid JOIN pg_class c ON a.attrelid = c.oid
JOIN pg_namespace n ON c.relnamespace = n.oid WHERE c.relname IN ('subject', 'child') AND n.nspname = 'public'

-- TypeORM: columns
SELECT columns.column_name, pg_catalog.format_type(col_attr.atttypid, col_attr.atttypmod)
FROM information_schema.columns LEFT JOIN pg_catalog.pg_attribute AS col_attr
  ON col_attr.attname = columns.column_name AND col_attr.attrelid = (
    SELECT cls.oid FROM pg_catalog.pg_class AS cls LEFT JOIN pg_catalog.pg_namespace AS ns ON ns.oid = cls.relnamespace
    WHERE cls.relname = columns.table_name AND ns.nspname = columns.table_schema)
WHERE (table_schema = 'public' AND table_name = 'subject') OR (table_schema = 'public' AND table_name = 'child')

-- TypeORM: constraints
SELECT t.relname, cnst.conname, a.attname FROM pg_constraint cnst INNER JOIN pg_class t ON t.oid = cnst.conrelid
INNER JOIN pg_namespace ns ON ns.oid = cnst.connamespace
LEFT JOIN pg_attribute a ON a.attrelid = cnst.conrelid AND a.attnum = ANY (cnst.conkey)
WHERE t.relkind IN ('r', 'p')
  AND ((ns.nspname = 'public' AND t.relname = 'subject') OR (ns.nspname = 'public' AND t.relname = 'child'))

-- By hand: foreign keys
SELECT tc.constraint_name, kcu.column_name, ccu.table_name, ccu.column_name
FROM information_schema.table_constraints AS tc
JOIN information_schema.key_column_usage AS kcu
  ON tc.constraint_name = kcu.constraint_name AND tc.table_schema = kcu.table_schema
JOIN information_schema.constraint_column_usage AS ccu ON ccu.constraint_name = tc.constraint_name
WHERE tc.constraint_type = 'FOREIGN KEY' AND tc.table_name = 'subject'

-- By hand: the tables that refer to one
SELECT r.table_name FROM information_schema.constraint_column_usage u
JOIN information_schema.referential_constraints fk
  ON u.constraint_schema = fk.unique_constraint_schema AND u.constraint_name = fk.unique_constraint_name
JOIN information_schema.key_column_usage r
  ON r.constraint_schema = fk.constraint_schema AND r.constraint_name = fk.constraint_name
WHERE u.table_name = 'subject'

-- By hand: a comparison of text
SELECT conname FROM pg_constraint WHERE conrelid::regclass::text = 'subject'

-- By hand: a comparison of regclass
SELECT indexrelid::regclass FROM pg_index WHERE indrelid::regclass = 'subject'::regclass

-- By hand: a cast of the OID
SELECT attname FROM pg_attribute WHERE attrelid::int8 = to_regclass('subject')::int8

-- By hand: a cast of the name
SELECT column_name FROM information_schema.columns WHERE table_name::text = 'subject'::varchar

-- By hand: any case
SELECT column_name FROM information_schema.columns WHERE lower(table_name) = lower('SUBJECT')

-- By hand: ILIKE
SELECT column_name FROM information_schema.columns WHERE table_name ILIKE 'SUBJECT'

-- By hand: a qualified name
SELECT column_name FROM information_schema.columns WHERE table_schema || '.' || table_name = 'public.subject'

-- By hand: OR of names
SELECT column_name FROM information_schema.columns WHERE table_name = 'subject' OR table_name = 'child'

-- By hand: OR of OIDs
SELECT attname FROM pg_attribute WHERE attrelid = 'subject'::regclass OR attrelid = 'child'::regclass

-- By hand: OR of two keys
SELECT conname FROM pg_constraint WHERE conrelid = 'subject'::regclass OR confrelid = 'subject'::regclass

-- By hand: an optional argument
SELECT column_name FROM information_schema.columns WHERE ('subject'::text IS NULL OR table_name = 'subject')

-- By hand: a row
SELECT column_name FROM information_schema.columns WHERE (table_schema, table_name) = ('public', 'subject')

-- By hand: a list of rows
SELECT column_name FROM information_schema.columns
WHERE (table_schema, table_name) IN (('public', 'subject'), ('s', 'child'))

-- By hand: an array of text
SELECT indexdef FROM pg_indexes WHERE tablename = ANY ('{subject,child}'::text[])

-- By hand: a list of OIDs
SELECT attname FROM pg_attribute WHERE attrelid IN ('subject'::regclass, 'child'::regclass)

-- By hand: a CTE that is read twice
WITH t AS (SELECT oid FROM pg_class WHERE relname = 'subject')
SELECT attname FROM pg_attribute JOIN t ON attrelid = t.oid
UNION ALL SELECT conname FROM pg_constraint JOIN t ON conrelid = t.oid

-- By hand: EXISTS
SELECT attname FROM pg_attribute a WHERE EXISTS (SELECT FROM pg_class c WHERE c.oid = attrelid AND relname = 'subject')

-- By hand: whether a column exists
SELECT EXISTS (SELECT FROM information_schema.columns WHERE table_name = 'subject' AND column_name = 'none')

-- By hand: an aggregate
SELECT relname, n FROM pg_class JOIN (SELECT attrelid, count(*) n FROM pg_attribute GROUP BY 1) a ON attrelid = oid
WHERE relname = 'subject'

-- By hand: a join by regclass
SELECT column_name, attnum FROM information_schema.columns
JOIN pg_attribute ON attrelid = (table_schema || '.' || table_name)::regclass AND attname = column_name
WHERE table_name = 'subject'

-- By hand: statistics
SELECT relname, pg_total_relation_size(relid) FROM pg_stat_user_tables WHERE relname = 'subject'

-- By hand: regclass
SELECT attname FROM pg_attribute WHERE attrelid = 'subject'::regclass

-- By hand: a scalar subquery
SELECT attname FROM pg_attribute WHERE attrelid = (SELECT oid FROM pg_class WHERE relname = 'subject')

-- By hand: IN
SELECT attname FROM pg_attribute WHERE attrelid IN (SELECT oid FROM pg_class WHERE relname = 'subject')

-- By hand: columns
SELECT column_name FROM information_schema.columns WHERE table_schema = 'public' AND table_name = 'subject'

-- By hand: constraints
SELECT k.column_name, u.table_name FROM information_schema.table_constraints t
JOIN information_schema.key_column_usage k USING (constraint_schema, constraint_name)
JOIN information_schema.constraint_column_usage u USING (constraint_schema, constraint_name)
WHERE t.table_name = 'subject'

-- By hand: indexes
SELECT indexdef FROM pg_indexes WHERE tablename = 'subject'
