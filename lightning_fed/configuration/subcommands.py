"""The subcommands that this package adds to LightningCLI's. The entry point reads them without importing torch."""

# Name, module whose `main` takes the rest of the command line, and what `lightning-fed --help` says.
OWN_SUBCOMMANDS = {
    "check": ("lightning_fed.cli.check", "Check that each client trains as if it were alone."),
    "columns": ("lightning_fed.cli.columns", "Draft the column declarations that sites share, from a table."),
    "compare": ("lightning_fed.cli.compare", "Compare algorithms or settings over several seeds."),
    "configs": ("lightning_fed.cli.configs", "Write the example configurations into ./configs."),
    "doctor": ("lightning_fed.cli.doctor.command", "Check training, resuming and bandwidth on this hardware."),
    "hub": ("lightning_fed.cli.hub", "Run the hub through which sites communicate."),
    "identity": ("lightning_fed.cli.identity", "Create the key and certificate of a site or a hub."),
    "launch": ("lightning_fed.cli.launch", "Launch the ranks of a site, or fault-tolerant ranks."),
    "merge": ("lightning_fed.cli.merge", "Merge several models into one."),
    "report": ("lightning_fed.cli.report", "Write an HTML report of a run or a comparison."),
    "sample": ("lightning_fed.cli.sample", "Generate images with a trained model."),
    "status": ("lightning_fed.cli.status", "Show which sites are connected to a hub."),
}
