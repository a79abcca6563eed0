"""The actor of a task queue in the database $DATABASE_URL. As a program, it sends `add(n, n)` for n below argv[1]."""

import os
import sys

import dramatiq
import dramatiq_pg

dramatiq.set_broker(dramatiq_pg.PostgresBroker(url=os.environ["DATABASE_URL"]))


@dramatiq.actor(store_results=True)
def add(left, right):
    return left + right


if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        add.send(number, number)
