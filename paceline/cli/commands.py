"""The list of commands. One that is given as a string is imported only when it runs, which keeps `--help` fast."""

from cyclopts import App, Group

from paceline.cli import checking, policy_commands, run, run_folders, training

EVERYDAY = Group("Everyday commands", sort_key=0)

app = App(
    name="paceline",
    help="Distributed training for PyTorch on ordinary machines.",
    group_commands=Group("More commands", sort_key=1),
    version_flags=["--version"],
    suppress_keyboard_interrupt=False,
)

app.command(run.run, group=EVERYDAY, sort_key=0)
app.command(training.join, group=EVERYDAY, sort_key=1)
app.command(
    "paceline.cli.watch:watch",
    name="watch",
    help="Monitor a live or finished run, and name its bottleneck.",
    group=EVERYDAY,
    sort_key=2,
)
app.command(training.stop, group=EVERYDAY, sort_key=3)
app.command(run_folders.export, group=EVERYDAY, sort_key=4)

app.command(training.train)
app.command(training.serve)
app.command(training.invite)
app.command("paceline.cli.doctor:doctor", name="doctor", help="Test this machine, its connection to a run, or --hosts.")
app.command(checking.check)
app.command("paceline.cli.clean:clean", name="clean", help="Show what paceline keeps on --hosts, and remove it.")
app.command(training.compare)
app.command(run_folders.show)
app.command(policy_commands.policies)
app.command("paceline.plan.measure.command:bench", name="bench", help="Measure this host, for plans and simulations.")
app.command("paceline.cli.federate:app", name="federate", help="Federated learning: simulate, serve or join.")
app.command("paceline.plan.calc.command:app", name="calc", help="Answer a textbook question with its formula.")
app.command(
    "paceline.plan.commands.describe:hardware", name="hardware", help="List the hardware profiles, or show one."
)
app.command("paceline.plan.commands.plan:plan", name="plan", help="Recommend a parallelism strategy for a cluster.")
app.command("paceline.plan.commands.presets:presets", name="presets", help="List named algorithms, for --preset NAME.")
app.command(
    "paceline.plan.commands.describe:describe", name="describe", help="Show a model's parameters, FLOPs and memory."
)
app.command(policy_commands.simulate)
