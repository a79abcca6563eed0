//! The PostgreSQL protocol, with a real driver and with raw bytes.

use std::pin::pin;
use std::time::Duration;

use futures::TryStreamExt;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, NoTls};

use crate::test_node::{TestNode, enable_sql, eventually, soon, start_initialized};

const STARTUP: &[u8] = b"\0\0\0\x25\0\x03\0\0user\0root\0database\0flotilla\0\0";

/// An invalid message, which ends the connection. Unlike `Terminate`, it lets earlier messages take any time.
const END: (u8, &str) = (b'?', "");

fn push_message(input: &mut Vec<u8>, tag: u8, body: &[u8]) {
    input.push(tag);
    input.extend((u32::try_from(body.len()).unwrap() + 4).to_be_bytes().iter().chain(body));
}

pub(crate) async fn connect(server: &TestNode) -> Client {
    let port = server.node.sql_address().unwrap().port();
    let mut config = Config::new();
    let (client, connection) =
        config.host("127.0.0.1").port(port).user("root").dbname("flotilla").connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Sends `startup` and `messages` on a new connection, and returns all output until the server closes it.
async fn exchange(server: &TestNode, startup: &[u8], messages: &[(u8, &str)]) -> String {
    let mut input = startup.to_vec();
    messages.iter().for_each(|(tag, body)| push_message(&mut input, *tag, body.as_bytes()));
    let mut stream = TcpStream::connect(server.node.sql_address().unwrap()).await.unwrap();
    stream.write_all(&input).await.unwrap();
    let mut output = Vec::new();
    soon("the end of the connection", stream.read_to_end(&mut output)).await.unwrap();
    String::from_utf8_lossy(&output).into_owned()
}

#[tokio::test]
async fn a_driver_uses_parameters_portals_pipelines_and_copy() {
    let server = start_initialized(enable_sql).await;
    let mut client = connect(&server).await;
    client.batch_execute("CREATE TABLE t (id int PRIMARY KEY, name text, tags bigint[])").await.unwrap();
    let insert = client.prepare("INSERT INTO t VALUES ($1, $2, $3)").await.unwrap();
    assert_eq!(insert.params(), [Type::INT4, Type::TEXT, Type::INT8_ARRAY]);
    let tags = vec![Some(7_i64), None];
    let write = async |id: i32| client.execute(&insert, &[&id, &"ä", &tags]).await;
    let (first, duplicate, second) = futures::join!(write(1), write(1), write(2));
    assert_eq!((first.unwrap(), second.unwrap()), (1, 1));
    assert_eq!(duplicate.unwrap_err().as_db_error().unwrap().constraint(), Some("t_pkey"));

    let sink = client.copy_in("COPY t (id) FROM STDIN (FORMAT binary)").await.unwrap();
    let mut writer = pin!(BinaryCopyInWriter::new(sink, &[Type::INT4]));
    writer.as_mut().write(&[&3_i32]).await.unwrap();
    assert_eq!(writer.finish().await.unwrap(), 1);
    let lines: Vec<_> = client.copy_out("COPY t TO STDOUT").await.unwrap().try_collect().await.unwrap();
    assert_eq!(lines.concat(), "1\tä\t{7,NULL}\n2\tä\t{7,NULL}\n3\t\\N\t\\N\n".as_bytes());

    let txn = client.transaction().await.unwrap();
    let portal = txn.bind("SELECT id, tags FROM t WHERE id >= $1 ORDER BY id", &[&1_i32]).await.unwrap();
    let rows = txn.query_portal(&portal, 2).await.unwrap();
    assert_eq!((rows.len(), rows[1].get::<_, Vec<Option<i64>>>(1)), (2, tags));
    let unstarted = txn.bind("SELECT id FROM t", &[]).await.unwrap();
    txn.execute("INSERT INTO t VALUES (4)", &[]).await.unwrap();
    assert_eq!(txn.query_portal(&portal, 2).await.unwrap().len(), 1, "a portal does not see later writes");
    assert_eq!(txn.query_portal(&unstarted, 0).await.unwrap().len(), 3, "nor does one that was only bound");
    txn.commit().await.unwrap();

    assert_conflicts_name_their_table(&client, &connect(&server).await).await;
}

async fn assert_conflicts_name_their_table(client: &Client, other: &Client) {
    client
        .batch_execute("CREATE TABLE c (k int PRIMARY KEY, v int UNIQUE); INSERT INTO c VALUES (1, 1)")
        .await
        .unwrap();
    for (read, write, object) in [
        ("SELECT * FROM c WHERE k = 1", "UPDATE c SET v = 2", r#"table "c""#),
        ("SELECT k FROM c WHERE v = 3", "INSERT INTO c VALUES (3, 3)", r#"index "c_v_key" of table "c""#),
    ] {
        client.batch_execute(&format!("BEGIN; {read}")).await.unwrap();
        // Each transaction writes what the other one has read.
        other.batch_execute(&format!("SELECT * FROM t; {write}")).await.unwrap();
        let error = client.batch_execute("INSERT INTO t VALUES (5); COMMIT").await.unwrap_err();
        let error = error.as_db_error().unwrap();
        assert_eq!(error.message(), "could not serialize access due to read/write dependencies among transactions");
        assert_eq!(error.detail(), Some(format!("The conflict is on {object}.").as_str()));
        client.batch_execute("ROLLBACK").await.unwrap();
    }
}

#[tokio::test]
async fn drivers_can_move_a_new_portal_and_recognize_a_stale_statement() {
    let server = start_initialized(enable_sql).await;
    let messages = [
        (b'Q', "BEGIN; CREATE TABLE t AS SELECT 'row ' || g FROM generate_series(1, 3) g\0"),
        (b'P', "s\0SELECT * FROM t\0\0\0"),
        (b'B', "p\0s\0\0\0\0\0\0\0"),
        (b'S', ""),
        (b'Q', "MOVE 2 p; FETCH ALL p; CLOSE p; ALTER TABLE t ADD z int; EXECUTE s\0"),
        END,
    ];
    let output = exchange(&server, STARTUP, &messages).await;
    assert!(output.contains("row 3") && !output.contains("row 2"), "{output:?}");
    assert!(output.contains("\0RRevalidateCachedQuery\0"), "{output:?}");
}

#[tokio::test]
async fn a_cancel_request_ends_a_statement_that_only_computes() {
    let server = start_initialized(enable_sql).await;
    let (client, observer) = (connect(&server).await, connect(&server).await);
    let endless = client.simple_query("SELECT count(*) FROM generate_series(1, 1000000000000)");
    let cancel = async {
        let running = "SELECT FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'SELECT count%'";
        while observer.query(running, &[]).await.unwrap().is_empty() {}
        client.cancel_token().cancel_query(NoTls).await.unwrap();
    };
    let (result, ()) = futures::join!(endless, cancel);
    assert_eq!(result.unwrap_err().code(), Some(&SqlState::QUERY_CANCELED));
    client.simple_query("SELECT 1").await.unwrap();

    assert_termination_sends_only_a_fatal_error(&server).await;
}

async fn assert_termination_sends_only_a_fatal_error(server: &TestNode) {
    let query = "SELECT pg_terminate_backend(pg_backend_pid())\0";
    // The query of a holdable cursor runs in the commit, which `Flush` delays until `Sync`.
    let parse = format!("\0DECLARE c CURSOR WITH HOLD FOR {query}\0\0");
    let (bind, execute) = ("\0".repeat(8), "\0".repeat(5));
    let extended =
        vec![(b'P', parse.as_str()), (b'B', bind.as_str()), (b'E', execute.as_str()), (b'H', ""), (b'S', "")];
    for messages in [vec![(b'Q', query)], extended] {
        let output = exchange(server, STARTUP, &messages).await;
        assert!(output.contains("VFATAL\0C57P01") && !output.contains("VERROR"), "{output:?}");
    }
}

#[tokio::test]
async fn dropping_a_user_ends_sessions_that_have_no_credential() {
    let server = start_initialized(enable_sql).await;
    let root = connect(&server).await;
    root.batch_execute("CREATE USER ann").await.unwrap();
    assert_a_denied_query_sends_only_its_error(&server, &root).await;
    let url = format!("postgresql://ann@{}/flotilla", server.node.sql_address().unwrap());
    let (_ann, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    root.batch_execute("DROP USER ann").await.unwrap();
    let error = soon("the end of the session", connection).await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION));
}

async fn assert_a_denied_query_sends_only_its_error(server: &TestNode, root: &Client) {
    root.batch_execute("CREATE TABLE t (secret_column int)").await.unwrap();
    let startup = b"\0\0\0\x24\0\x03\0\0user\0ann\0database\0flotilla\0\0";
    for query in ["SELECT * FROM t\0", "BEGIN; DECLARE c CURSOR FOR SELECT * FROM t\0"] {
        let output = exchange(server, startup, &[(b'Q', query), END]).await;
        assert!(output.contains("C42501") && !output.contains("secret_column"), "{output:?}");
    }
}

#[tokio::test]
async fn malformed_messages_and_deep_nesting_fail_only_their_statement() {
    let server = start_initialized(enable_sql).await;
    let client = connect(&server).await;
    for depth in [900, 4_000, 10_000] {
        match client.simple_query(&format!("SELECT 1{}", " + 1".repeat(depth))).await {
            Ok(_) => assert_eq!(depth, 900),
            Err(error) => assert_eq!(error.code(), Some(&SqlState::STATEMENT_TOO_COMPLEX), "{depth}"),
        }
    }

    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut input = STARTUP.to_vec();
    let mut push = |tag: u8, body: &[u8]| push_message(&mut input, tag, body);
    for _ in 0..2000 {
        let body: Vec<u8> = (0..rng.random_range(0..12)).map(|_| b"\0\0\0\x01SP\xff"[rng.random_range(0..7)]).collect();
        push(b"QPBDECFHSdcf"[rng.random_range(0..12)], &body);
    }
    push(b'S', b"");
    push(b'Q', b"SELECT 'still ' || 'usable'\0");
    push(b'X', b"");
    let (mut reader, mut writer) = TcpStream::connect(server.node.sql_address().unwrap()).await.unwrap().into_split();
    let mut output = Vec::new();
    let (written, read) = futures::join!(writer.write_all(&input), reader.read_to_end(&mut output));
    written.and(read).unwrap();
    let output = String::from_utf8_lossy(&output);
    assert!(output.contains("still usable") && !output.contains("XX000"));
}

/// Sends `messages` and [`END`] on a new connection, and returns all output.
async fn converse(server: &TestNode, messages: &[u8]) -> String {
    exchange(server, &[STARTUP, messages].concat(), &[END]).await
}

/// Returns the messages that execute `statements` with a single `Sync` at the end.
fn pipeline(statements: &[&str]) -> Vec<u8> {
    let mut input = Vec::new();
    for sql in statements {
        push_message(&mut input, b'P', format!("\0{sql}\0\0\0").as_bytes());
        push_message(&mut input, b'B', &[0; 8]);
        push_message(&mut input, b'E', &[0; 5]);
    }
    push_message(&mut input, b'S', b"");
    input
}

#[tokio::test]
async fn a_statement_does_not_take_its_time_from_an_earlier_message() {
    let server = start_initialized(enable_sql).await;
    let query = "SELECT 'is_' || (statement_timestamp() >= now() + '50 ms')";
    let output = converse(&server, &pipeline(&["SELECT pg_sleep(0.06)", query])).await;
    assert!(output.contains("is_true"), "{output:?}");

    let mut client = connect(&server).await;
    let txn = client.transaction().await.unwrap();
    let portal = txn.bind(query, &[]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(60)).await;
    assert_eq!(txn.query_portal(&portal, 0).await.unwrap()[0].get::<_, &str>(0), "is_true");
}

#[tokio::test]
async fn schema_changes_in_a_pipeline_commit_as_in_postgresql() {
    let server = start_initialized(enable_sql).await;
    let client = connect(&server).await;
    client.batch_execute("CREATE TABLE t (v int); INSERT INTO t VALUES (1), (1)").await.unwrap();
    for create in ["CREATE UNIQUE INDEX ON t (v)", "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)"] {
        let output = converse(&server, &pipeline(&[create, "INSERT INTO t VALUES (2)"])).await;
        assert!(output.contains("23505") && !output.contains("INSERT 0 1"), "{create}: {output:?}");
    }
    assert_eq!(client.query("SELECT FROM t", &[]).await.unwrap().len(), 2);

    assert!(converse(&server, &pipeline(&["CREATE DATABASE d", "SELECT 1 / 0"])).await.contains("22012"));
    assert_eq!(client.query("SELECT FROM pg_database WHERE datname = 'd'", &[]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn terminate_during_copy_ends_the_session() {
    let server = start_initialized(enable_sql).await;
    let mut input = Vec::new();
    connect(&server).await.batch_execute("CREATE TABLE t (k int)").await.unwrap();
    push_message(&mut input, b'Q', b"COPY t FROM STDIN\0");
    push_message(&mut input, b'd', b"1\n");
    exchange(&server, &[STARTUP, &input].concat(), &[(b'X', "")]).await;
    assert!(connect(&server).await.query("SELECT FROM t", &[]).await.unwrap().is_empty());
}

#[tokio::test]
async fn messages_before_terminate_run_unless_they_wait_or_are_slow() {
    let server = start_initialized(enable_sql).await;
    let (client, holder) = (connect(&server).await, connect(&server).await);
    client.batch_execute("CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (0)").await.unwrap();
    holder.batch_execute("BEGIN; DELETE FROM t WHERE k = 0").await.unwrap();
    let later = (b'Q', "SELECT 'is_' || 'later'\0");
    for stuck in ["DELETE FROM t WHERE k = 0\0", "LOCK TABLE t\0", "SELECT pg_sleep(3600)\0"] {
        let messages = [(b'Q', "SELECT 'is_' || 'early'; BEGIN\0"), (b'Q', stuck), (b'Q', "END\0"), later, (b'X', "")];
        let output = exchange(&server, STARTUP, &messages).await;
        let has_ended = output.contains("the client has left") && !output.contains("is_later");
        assert!(output.contains("is_early") && has_ended, "{stuck}: {output:?}");
    }

    // The server has stopped reading when this client closes its socket.
    let mut stream = TcpStream::connect(server.node.sql_address().unwrap()).await.unwrap();
    let mut input = STARTUP.to_vec();
    (0..1000).for_each(|_| push_message(&mut input, b'Q', format!("SELECT pg_sleep(3600) -- {:60}\0", "").as_bytes()));
    stream.write_all(&input).await.unwrap();
    let sleepers = "SELECT FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%'";
    let has = async |count| (client.query(sleepers, &[]).await.unwrap().len() == count).then_some(());
    eventually("the statement to start", async || has(1).await).await;
    drop(stream);
    eventually("the session to end", async || has(0).await).await;
}

#[tokio::test]
async fn a_stopping_node_rejects_new_sessions_and_serves_the_others_until_they_close() {
    let server = start_initialized(|config| {
        enable_sql(config);
        config.gateway.drain_connection_wait = Duration::from_secs(3600);
    });
    let server = server.await;
    let client = connect(&server).await;
    let url = format!("postgresql://root@{}/flotilla", server.node.sql_address().unwrap());
    let use_and_close = async {
        let error = eventually("a rejection", async || tokio_postgres::connect(&url, NoTls).await.err()).await;
        assert_eq!(error.code(), Some(&SqlState::CANNOT_CONNECT_NOW));
        client.batch_execute("CREATE TABLE t (k int)").await.unwrap();
        let cancel = async {
            loop {
                client.cancel_token().cancel_query(NoTls).await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            result = client.batch_execute("SELECT pg_sleep(3600)") => {
                assert_eq!(result.unwrap_err().code(), Some(&SqlState::QUERY_CANCELED));
            }
            () = cancel => {}
        }
        drop(client);
    };
    soon("the node to stop", async { futures::join!(server.node.stop(), use_and_close) }).await.0.unwrap();
}

/// Valid messages, which refer to each other's statements and portals.
const MESSAGES: [(u8, &[u8]); 20] = [
    (b'Q', b"BEGIN; SELECT 1\0"),
    (b'Q', b"COMMIT\0"),
    (b'Q', b"COPY t FROM STDIN\0"),
    (b'P', b"\0SELECT generate_series(1, 3), $1\0\0\x01\0\0\0\x17"),
    (b'P', b"s\0INSERT INTO t VALUES ($1) RETURNING *\0\0\0"),
    (b'P', b"\0COPY t FROM STDIN\0\0\0"),
    (b'B', b"\0\0\0\0\0\0\0\0"),
    (b'B', b"\0\0\0\0\0\x01\0\0\0\x017\0\0"),
    (b'B', b"p\0s\0\0\x01\0\x01\0\x01\0\0\0\x04\0\0\0\x07\0\x01\0\x01"),
    (b'D', b"Ss\0"),
    (b'D', b"P\0"),
    (b'E', b"\0\0\0\0\x01"),
    (b'E', b"p\0\0\0\0\0"),
    (b'C', b"Ss\0"),
    (b'C', b"Pp\0"),
    (b'd', b"1\n"),
    (b'c', b""),
    (b'H', b""),
    (b'S', b""),
    (b'S', b""),
];

/// Returns a startup message, random messages with some damaged bodies, and a query that must succeed after them.
fn random_conversation(rng: &mut impl RngExt) -> Vec<u8> {
    let mut input = STARTUP.to_vec();
    for _ in 0..30 {
        let (tag, body) = MESSAGES[rng.random_range(0..MESSAGES.len())];
        let mut body = body.to_vec();
        if !body.is_empty() && rng.random_bool(0.15) {
            let at = rng.random_range(0..body.len());
            if rng.random() { body[at] = rng.random() } else { body.truncate(at) }
        }
        push_message(&mut input, tag, &body);
    }
    let ending = [(b'f', ""), (b'S', ""), (b'Q', "ROLLBACK; SELECT 'still ' || 'usable'\0"), (b'X', "")];
    ending.into_iter().for_each(|(tag, body)| push_message(&mut input, tag, body.as_bytes()));
    input
}

#[tokio::test]
async fn random_messages_end_in_ready_for_query_or_a_closed_connection() {
    let server = start_initialized(enable_sql).await;
    let client = connect(&server).await;
    client.batch_execute("CREATE TABLE t (k int)").await.unwrap();
    for seed in 0..100 {
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let (mut input, is_framed) = (random_conversation(&mut rng), seed % 2 == 0);
        let mut stream = TcpStream::connect(server.node.sql_address().unwrap()).await.unwrap();
        if is_framed {
            stream.write_all(&input).await.unwrap();
        } else {
            // After a damaged length the server may wait for more input, until the client closes its side.
            let at = rng.random_range(0..if seed % 4 == 1 { STARTUP.len() } else { input.len() });
            input[at] = rng.random();
            let _ = (stream.write_all(&input).await, stream.shutdown().await);
        }
        let mut output = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(60), stream.read_to_end(&mut output)).await;
        let output = String::from_utf8_lossy(&output);
        assert!(closed.is_ok() && !output.contains("XX000"), "seed {seed}: {output:?}");
        let is_ready = output.contains("still usable") && output.ends_with("Z\0\0\0\x05I");
        assert!(is_ready || !is_framed, "seed {seed}: {output:?}");
    }
    client.batch_execute("INSERT INTO t VALUES (1)").await.unwrap();
}
