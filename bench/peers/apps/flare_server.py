"""Loads the initial model and saves each round's model for NVIDIA FLARE's server in the benchmark.

FLARE's own persistor for torch models would always make the server import torch. This one does so only if the workload
(the job's settings) streams tensors. Saving a model also counts the round, which is how the benchmark sees progress.
"""

from nvflare.apis.fl_context import FLContext
from nvflare.app_common.abstract.model import ModelLearnable, ModelLearnableKey, make_model_learnable
from nvflare.app_common.abstract.model_persistor import ModelPersistor

from bench.peers.apps.workload import Workload


class ArrayPersistor(ModelPersistor):
    def load_model(self, fl_ctx: FLContext) -> ModelLearnable:
        workload = Workload.from_environment()
        if not workload.streams:
            return make_model_learnable(workload.model(), {})
        import torch
        from nvflare.app_opt.pt.decomposers import TensorDecomposer
        from nvflare.fuel.utils import fobs

        fobs.register(TensorDecomposer)
        return make_model_learnable({name: torch.from_numpy(value) for name, value in workload.model().items()}, {})

    def save_model(self, model: ModelLearnable, fl_ctx: FLContext) -> None:
        Workload.from_environment().close_round(model[ModelLearnableKey.WEIGHTS])
