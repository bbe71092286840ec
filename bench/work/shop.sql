CREATE TABLE shop_order (id integer PRIMARY KEY, customer text, placed timestamptz);
CREATE TABLE shop_line (id serial PRIMARY KEY, order_id integer, product text, quantity integer, price numeric(8, 2));
CREATE INDEX ON shop_line (order_id);
INSERT INTO shop_order SELECT n, 'Customer ' || n, now() FROM generate_series(0, 999) n;
INSERT INTO shop_line (order_id, product, quantity, price)
    SELECT n / 20, 'Product ' || n, 1 + n % 3, 0.99 + n % 50 FROM generate_series(0, 19999) n;
ANALYZE;
