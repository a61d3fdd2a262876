"""The rows about which a finished model is asked, from files or from a program. Read `prediction_inputs.py` first."""
