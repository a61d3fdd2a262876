"""Read the rows for which a trained model makes predictions. Read `prediction_inputs.py` first."""
