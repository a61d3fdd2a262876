"""The persistor of FLARE's server. FLARE's own persistor for torch models would make the server import torch."""

from nvflare.apis.fl_context import FLContext
from nvflare.app_common.abstract.model import ModelLearnable, ModelLearnableKey, make_model_learnable
from nvflare.app_common.abstract.model_persistor import ModelPersistor

from bench.peers.apps.workload import Workload


class ArrayPersistor(ModelPersistor):
    def load_model(self, fl_ctx: FLContext) -> ModelLearnable:
        return make_model_learnable(Workload.from_environment().model(), {})

    def save_model(self, model: ModelLearnable, fl_ctx: FLContext) -> None:
        Workload.from_environment().close_round(model[ModelLearnableKey.WEIGHTS])
