//! The five transactions (clauses 2.4.2 to 2.8.2).
//!
//! They fetch every column that the standard's terminal displays, but decode only those that later statements need.
//! Amounts are passed as whole cents. Each change is computed by an `UPDATE` from the row's current values, so the
//! consistency conditions also hold under READ COMMITTED.

use std::collections::HashMap;

use super::scale::DISTRICTS;
use crate::error::TargetError;
use crate::runner::record::{OpKind, OpResult};
use crate::target::{Access, Postgres, Session};

/// A transaction with its input.
pub(super) enum Transaction {
    NewOrder(NewOrder),
    Payment(Payment),
    OrderStatus(OrderStatus),
    Delivery(Delivery),
    StockLevel(StockLevel),
}

impl Transaction {
    pub(super) const fn kind(&self) -> OpKind {
        match self {
            Self::NewOrder(_) => OpKind::NewOrder,
            Self::Payment(_) => OpKind::Payment,
            Self::OrderStatus(_) => OpKind::OrderStatus,
            Self::Delivery(_) => OpKind::Delivery,
            Self::StockLevel(_) => OpKind::StockLevel,
        }
    }

    /// Runs the transaction. Retries use the same input. The intended rollback of a New-Order counts as a success
    /// (clause 5.4.2).
    pub(super) async fn run(&self, client: &Postgres) -> OpResult {
        let access = match self {
            Self::OrderStatus(_) | Self::StockLevel(_) => Access::ReadOnly,
            Self::NewOrder(_) | Self::Payment(_) | Self::Delivery(_) => Access::ReadWrite,
        };
        let (attempts, result) = client.transaction(access, |session| self.execute(session)).await;
        let result = result.or_else(|error| if matches!(error, TargetError::RolledBack) { Ok(()) } else { Err(error) });
        OpResult::transaction(self.kind(), attempts, result)
    }

    async fn execute(&self, session: Session) -> Result<(), TargetError> {
        match self {
            Self::NewOrder(input) => input.execute(&session).await,
            Self::Payment(input) => input.execute(&session).await,
            Self::OrderStatus(input) => input.execute(&session).await,
            Self::Delivery(input) => input.execute(&session).await,
            Self::StockLevel(input) => input.execute(&session).await,
        }
    }
}

/// How a transaction identifies a customer within a district.
pub(super) enum Customer {
    Id(i32),
    LastName(String),
}

impl Customer {
    const BY_NAME: &str =
        "SELECT c_id FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2 AND c_last = $3 ORDER BY c_first";

    /// Returns the customer's id. Of n customers with the last name, selects the one at position n/2, rounded up.
    async fn id(&self, session: &Session, warehouse: i32, district: i32) -> Result<i32, TargetError> {
        match self {
            Self::Id(id) => Ok(*id),
            Self::LastName(name) => {
                let rows = session.query(Self::BY_NAME, &[&warehouse, &district, name]).await?;
                Ok(rows.get(rows.len().saturating_sub(1) / 2).ok_or(TargetError::Missing)?.try_get(0)?)
            }
        }
    }
}

/// Enters an order and takes its items from the stock.
pub(super) struct NewOrder {
    pub(super) warehouse: i32,
    pub(super) district: i32,
    pub(super) customer: i32,
    /// Sorted by supplier and item, so that concurrent orders lock the stock in the same order and do not deadlock.
    pub(super) lines: Vec<OrderLine>,
    /// Whether the last line has an unused item number, so that the transaction must roll back.
    pub(super) rollback: bool,
}

/// One item of an order.
pub(super) struct OrderLine {
    pub(super) number: i32,
    pub(super) item: i32,
    /// The supplying warehouse.
    pub(super) supplier: i32,
    pub(super) quantity: i32,
}

impl NewOrder {
    const WAREHOUSE: &str = "SELECT w_tax FROM tpcc.warehouse WHERE w_id = $1";
    const DISTRICT: &str = "
        UPDATE tpcc.district SET d_next_o_id = d_next_o_id + 1 WHERE d_w_id = $1 AND d_id = $2
        RETURNING d_next_o_id - 1, d_tax";
    const CUSTOMER: &str =
        "SELECT c_discount, c_last, c_credit FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2 AND c_id = $3";
    const ORDER: &str = "INSERT INTO tpcc.orders VALUES ($1, $2, $3, $4, localtimestamp, NULL, $5, $6)";
    const NEW_ORDER: &str = "INSERT INTO tpcc.new_order VALUES ($1, $2, $3)";
    const ITEMS: &str = "SELECT i_id, (i_price * 100)::integer, i_name, i_data FROM tpcc.item WHERE i_id = ANY ($1)";
    const STOCK: &str = "
        UPDATE tpcc.stock
        SET s_quantity = s_quantity - $3 + CASE WHEN s_quantity - $3 >= 10 THEN 0 ELSE 91 END,
            s_ytd = s_ytd + $3, s_order_cnt = s_order_cnt + 1, s_remote_cnt = s_remote_cnt + $4
        WHERE s_w_id = $1 AND s_i_id = $2
        RETURNING CASE $5::integer
            WHEN 1 THEN s_dist_01 WHEN 2 THEN s_dist_02 WHEN 3 THEN s_dist_03 WHEN 4 THEN s_dist_04
            WHEN 5 THEN s_dist_05 WHEN 6 THEN s_dist_06 WHEN 7 THEN s_dist_07 WHEN 8 THEN s_dist_08
            WHEN 9 THEN s_dist_09 WHEN 10 THEN s_dist_10 END, s_quantity, s_data";
    const LINES: &str = "
        INSERT INTO tpcc.order_line
        SELECT $1::integer, $2::integer, $3::integer, number, item, supplier, NULL, quantity, cents * 0.01, info
        FROM unnest($4::integer[], $5::integer[], $6::integer[], $7::integer[], $8::integer[], $9::text[])
            AS line (number, item, supplier, quantity, cents, info)";

    async fn execute(&self, session: &Session) -> Result<(), TargetError> {
        let Self { warehouse, district, customer, lines, .. } = self;
        session.row(Self::WAREHOUSE, &[warehouse]).await?;
        let order: i32 = session.row(Self::DISTRICT, &[warehouse, district]).await?.try_get(0)?;
        session.row(Self::CUSTOMER, &[warehouse, district, customer]).await?;
        let all_local = i32::from(lines.iter().all(|line| line.supplier == *warehouse));
        session
            .change(Self::ORDER, &[warehouse, district, &order, customer, &(lines.len() as i32), &all_local])
            .await?;
        session.change(Self::NEW_ORDER, &[warehouse, district, &order]).await?;
        // An order with an unused item must still process all its other lines (clause 2.4.2.3).
        match (lines.len() - self.insert_lines(session, order).await?, self.rollback) {
            (0, false) => Ok(()),
            (1, true) => Err(TargetError::RolledBack),
            _ => Err(TargetError::Missing),
        }
    }

    /// Updates the stock and inserts a line for each item that exists. Returns the number of those lines.
    async fn insert_lines(&self, session: &Session, order: i32) -> Result<usize, TargetError> {
        let Self { warehouse, district, .. } = self;
        let prices = self.prices(session).await?;
        let (mut columns, mut infos) = (<[Vec<i32>; 5]>::default(), Vec::<String>::new());
        for OrderLine { number, item, supplier, quantity } in &self.lines {
            let Some(price) = prices.get(item) else { continue };
            let remote = i32::from(supplier != warehouse);
            infos.push(session.row(Self::STOCK, &[supplier, item, quantity, &remote, district]).await?.try_get(0)?);
            for (column, value) in columns.iter_mut().zip([*number, *item, *supplier, *quantity, quantity * price]) {
                column.push(value);
            }
        }
        let [numbers, items, suppliers, quantities, cents] = &columns;
        session
            .change(Self::LINES, &[warehouse, district, &order, numbers, items, suppliers, quantities, cents, &infos])
            .await?;
        Ok(infos.len())
    }

    /// Returns the price in cents of each ordered item that exists.
    async fn prices(&self, session: &Session) -> Result<HashMap<i32, i32>, TargetError> {
        let items: Vec<i32> = self.lines.iter().map(|line| line.item).collect();
        let rows = session.query(Self::ITEMS, &[&items]).await?;
        rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
    }
}

/// Records a customer's payment to a district, which may belong to another warehouse than the customer.
pub(super) struct Payment {
    pub(super) warehouse: i32,
    pub(super) district: i32,
    pub(super) customer_warehouse: i32,
    pub(super) customer_district: i32,
    pub(super) customer: Customer,
    pub(super) cents: i32,
}

impl Payment {
    const WAREHOUSE: &str = "
        UPDATE tpcc.warehouse SET w_ytd = w_ytd + $2::integer * 0.01 WHERE w_id = $1
        RETURNING w_name, w_street_1, w_street_2, w_city, w_state, w_zip";
    const DISTRICT: &str = "
        UPDATE tpcc.district SET d_ytd = d_ytd + $3::integer * 0.01 WHERE d_w_id = $1 AND d_id = $2
        RETURNING d_name, d_street_1, d_street_2, d_city, d_state, d_zip";
    const CUSTOMER: &str = "
        UPDATE tpcc.customer
        SET c_balance = c_balance - $4::integer * 0.01, c_ytd_payment = c_ytd_payment + $4::integer * 0.01,
            c_payment_cnt = c_payment_cnt + 1,
            c_data = CASE WHEN c_credit = 'BC' THEN left($5::text || c_data, 500) ELSE c_data END
        WHERE c_w_id = $1 AND c_d_id = $2 AND c_id = $3
        RETURNING c_first, c_middle, c_last, c_street_1, c_street_2, c_city, c_state, c_zip, c_phone, c_since, c_credit,
            c_credit_lim, c_discount, c_balance, CASE WHEN c_credit = 'BC' THEN left(c_data, 200) END";
    const HISTORY: &str = "
        INSERT INTO tpcc.history (h_c_w_id, h_c_d_id, h_c_id, h_w_id, h_d_id, h_date, h_amount, h_data)
        VALUES ($1, $2, $3, $4, $5, localtimestamp, $6::integer * 0.01, $7)";

    async fn execute(&self, session: &Session) -> Result<(), TargetError> {
        let Self { warehouse, district, customer_warehouse: c_w_id, customer_district: c_d_id, cents, .. } = self;
        let warehouse_name: String = session.row(Self::WAREHOUSE, &[warehouse, cents]).await?.try_get(0)?;
        let district_name: String = session.row(Self::DISTRICT, &[warehouse, district, cents]).await?.try_get(0)?;
        let c_id = &self.customer.id(session, *c_w_id, *c_d_id).await?;
        let entry = format!("{c_id} {c_d_id} {c_w_id} {district} {warehouse} {}.{:02} ", cents / 100, cents % 100);
        session.row(Self::CUSTOMER, &[c_w_id, c_d_id, c_id, cents, &entry]).await?;
        let data = format!("{warehouse_name}    {district_name}");
        session.change(Self::HISTORY, &[c_w_id, c_d_id, c_id, warehouse, district, cents, &data]).await
    }
}

/// Reads a customer's latest order.
pub(super) struct OrderStatus {
    pub(super) warehouse: i32,
    pub(super) district: i32,
    pub(super) customer: Customer,
}

impl OrderStatus {
    const CUSTOMER: &str = "
        SELECT c_balance, c_first, c_middle, c_last FROM tpcc.customer WHERE c_w_id = $1 AND c_d_id = $2 AND c_id = $3";
    const ORDER: &str = "
        SELECT o_id, o_entry_d, o_carrier_id FROM tpcc.orders WHERE o_w_id = $1 AND o_d_id = $2 AND o_c_id = $3
        ORDER BY o_id DESC LIMIT 1";
    const LINES: &str = "
        SELECT ol_i_id, ol_supply_w_id, ol_quantity, ol_amount, ol_delivery_d FROM tpcc.order_line
        WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_o_id = $3";

    async fn execute(&self, session: &Session) -> Result<(), TargetError> {
        let Self { warehouse, district, .. } = self;
        let customer = self.customer.id(session, *warehouse, *district).await?;
        session.row(Self::CUSTOMER, &[warehouse, district, &customer]).await?;
        let order: i32 = session.row(Self::ORDER, &[warehouse, district, &customer]).await?.try_get(0)?;
        session.row(Self::LINES, &[warehouse, district, &order]).await.map(drop)
    }
}

/// Delivers the oldest undelivered order of each district that has one.
pub(super) struct Delivery {
    pub(super) warehouse: i32,
    pub(super) carrier: i32,
}

impl Delivery {
    const OLDEST: &str =
        "SELECT no_o_id FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2 ORDER BY no_o_id LIMIT 1 FOR UPDATE";
    const NEW_ORDER: &str = "DELETE FROM tpcc.new_order WHERE no_w_id = $1 AND no_d_id = $2 AND no_o_id = $3";
    const ORDER: &str =
        "UPDATE tpcc.orders SET o_carrier_id = $4 WHERE o_w_id = $1 AND o_d_id = $2 AND o_id = $3 RETURNING o_c_id";
    const LINES: &str = "
        UPDATE tpcc.order_line SET ol_delivery_d = localtimestamp WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_o_id = $3
        RETURNING (ol_amount * 100)::integer";
    const CUSTOMER: &str = "
        UPDATE tpcc.customer SET c_balance = c_balance + $4::integer * 0.01, c_delivery_cnt = c_delivery_cnt + 1
        WHERE c_w_id = $1 AND c_d_id = $2 AND c_id = $3";

    async fn execute(&self, session: &Session) -> Result<(), TargetError> {
        let Self { warehouse, carrier } = self;
        for district in 1..=DISTRICTS {
            let Some(oldest) = session.query(Self::OLDEST, &[warehouse, &district]).await?.pop() else { continue };
            let order: i32 = oldest.try_get(0)?;
            session.change(Self::NEW_ORDER, &[warehouse, &district, &order]).await?;
            let customer: i32 = session.row(Self::ORDER, &[warehouse, &district, &order, carrier]).await?.try_get(0)?;
            let lines = session.query(Self::LINES, &[warehouse, &district, &order]).await?;
            let cents = lines.iter().map(|line| line.try_get::<_, i32>(0)).sum::<Result<i32, _>>()?;
            session.change(Self::CUSTOMER, &[warehouse, &district, &customer, &cents]).await?;
        }
        Ok(())
    }
}

/// Counts the items of a district's last 20 orders whose stock is below a threshold.
pub(super) struct StockLevel {
    pub(super) warehouse: i32,
    pub(super) district: i32,
    pub(super) threshold: i32,
}

impl StockLevel {
    const DISTRICT: &str = "SELECT d_next_o_id FROM tpcc.district WHERE d_w_id = $1 AND d_id = $2";
    const LOW_STOCK: &str = "
        SELECT count(DISTINCT s_i_id) FROM tpcc.order_line JOIN tpcc.stock ON s_w_id = ol_w_id AND s_i_id = ol_i_id
        WHERE ol_w_id = $1 AND ol_d_id = $2 AND ol_o_id >= $3 - 20 AND ol_o_id < $3 AND s_quantity < $4";

    async fn execute(&self, session: &Session) -> Result<(), TargetError> {
        let Self { warehouse, district, threshold } = self;
        let next_order: i32 = session.row(Self::DISTRICT, &[warehouse, district]).await?.try_get(0)?;
        session.row(Self::LOW_STOCK, &[warehouse, district, &next_order, threshold]).await.map(drop)
    }
}
