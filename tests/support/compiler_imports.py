"""What torch.compile imports at its first use. That takes seconds, so the fork server does it."""

import functorch.compile  # noqa: F401
import networkx  # noqa: F401
import sympy.tensor.tensor  # noqa: F401
import torch._dynamo.backends.registry
import torch._dynamo.trace_rules
import torch._inductor.compile_fx
import torch._inductor.pattern_matcher
import torch.export._trace

torch._dynamo.backends.registry.list_backends()
torch._dynamo.trace_rules.get_torch_obj_rule_map()
