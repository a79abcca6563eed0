"""A DAG whose tasks pass values through the metadata database, one of them mapped over a list."""

from airflow.sdk import dag, task


@dag(schedule=None)
def squares():
    @task
    def numbers():
        return [1, 2, 3]

    @task
    def square(number):
        return number * number

    @task
    def total(values):
        return sum(values)

    total(square.expand(number=numbers()))


squares()
