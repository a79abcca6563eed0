"""Usage: optuna_worker.py URL TRIALS. Adds trials to the study `parabola`."""

import sys

import optuna


def objective(trial):
    x = trial.suggest_float("x", -10, 10)
    sign = trial.suggest_categorical("sign", [-1, 1])
    trial.set_user_attr("worker", sys.argv[0])
    for step, value in enumerate([float("inf"), x]):
        trial.report(value, step)
    return (x - 2 * sign) ** 2


study = optuna.load_study(study_name="parabola", storage=sys.argv[1])
study.optimize(objective, n_trials=int(sys.argv[2]))
# Another worker may complete a better trial between the two reads.
best_so_far = min(trial.value for trial in study.trials if trial.value is not None)
assert study.best_value <= best_so_far
